"""Ranks keep temporary files in their group's folder on each node. The folder is removed with the group, however the ranks ended."""

import os
import signal
import stat
from pathlib import Path

import pytest

from tests.workers.local_agents import LocalAgents, led, local_spec

PRINTS_MANAGER_SOCKET = """
import multiprocessing, time
if __name__ == "__main__":
    shared = multiprocessing.Manager().dict()  # served at a socket in a temporary folder
    print(shared._token.address, flush=True)
    time.sleep(600)
"""
PRINTS_TEMP_FOLDER = "import tempfile\nprint(tempfile.mkdtemp(), flush=True)\n"


async def printed(group: LocalAgents, home: Path) -> Path:
    """Return the path that the rank printed."""
    log = home / "logs/a1/g0/rank-0.log"
    await group.until(lambda: log.exists() and log.read_text().endswith("\n"), checkpointing=False)
    return Path(log.read_text().strip())


@pytest.mark.slow
async def test_what_killed_ranks_and_their_helpers_leave_goes_with_the_group(tmp_path: Path) -> None:
    async with led(local_spec(tmp_path), PRINTS_MANAGER_SOCKET) as group:
        (agent,) = group.agents
        await group.launch()
        socket = await printed(group, tmp_path)
        os.kill(agent.ranks.pids()[0], signal.SIGKILL)
        await group.until(lambda: not agent.ranks.living, checkpointing=False)
        assert stat.S_ISSOCK(os.stat(socket).st_mode)
        assert socket.parents[1] == agent.context.tmp
    assert not agent.context.tmp.exists()


async def test_a_deleted_folder_is_recreated_for_the_next_ranks(tmp_path: Path) -> None:
    async with led(local_spec(tmp_path), PRINTS_TEMP_FOLDER) as group:
        (agent,) = group.agents
        await group.until(lambda: agent.parts.launcher.ready, checkpointing=False)
        agent.context.tmp.rmdir()
        await group.launch()
        assert (await printed(group, tmp_path)).parent == agent.context.tmp
