"""Real ranks outlive a cleaning of /dev/shm and /tmp, an agent that Ray kills for memory, and many restarts."""

import asyncio
import fcntl
import os
import shutil
import signal
from collections.abc import Awaitable, Callable
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from keepstep.common.untrusted_peers import _is_trusted, set_trusted_peers
from keepstep.protocol.node_files import NodeFiles, write_atomically
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import Source
from keepstep.run.metric_buffer import GROWTH, MetricBuffer
from keepstep.snapshot.writing import slot_file
from tests.workers.local_agents import local_spec
from workers.agent.actor import Agent
from workers.system.descriptors import closing_fd

if TYPE_CHECKING:
    from tests.workers.local_group import Group

WAIT_S = 90.0
OTHER_UID = 61234
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root to act as another user")
SCRIPT = """
import time
import numpy as np
import keepstep
run = keepstep.start()
weights = run.restore(state=np.zeros(1000)).state
while True:
    assert (weights == run.steps).all()
    while run.steps >= int(open("until").read() or 0):
        time.sleep(0.02)
    run.step(state=(weights := weights + 1), loss=1.0)
"""


def test_a_removed_metric_buffer_still_grows(tmp_path: Path) -> None:
    buffer = MetricBuffer(tmp_path, 0, lambda _, text: pytest.fail(text))
    buffer.append(1, 0.0, {"loss": 1.0})
    NodeFiles(tmp_path).metrics(0).unlink()
    for step in range(2, GROWTH + 2):
        buffer.append(step, 0.0, {"loss": 1.0})


def agents_of(group: Group) -> list[Agent]:
    return [actor.agent for _, actor in sorted(group.actors.items())]


def messages(group: Group, reason: EventReason) -> list[str]:
    return [event.message for event in group.coordinator.group.event_log.events if event.reason == reason]


async def train(group: Group, *steps: int) -> None:
    """Go step by step, because ranks skip snapshots during a round."""
    for step in steps:
        await asyncio.to_thread(Path(group.spec.storage_url, "work", "until").write_text, str(step))
        await group.until(lambda safe=[step] * 2: [a.snapshots.redundancy.safe_steps().on_peers for a in agents_of(group)] == safe, WAIT_S)


def run_after_three_steps(folder: Path, patch: pytest.MonkeyPatch, scenario: Callable[[Group], Awaitable[None]]) -> None:
    from tests.workers.local_group import coordinated

    async def main() -> None:
        async with coordinated(local_spec(folder, 2, every_steps=5, verification="skip"), patch, SCRIPT) as group:
            await train(group, 1, 2, 3)
            await group.until(lambda: all(agent.ranks.finished_step() == 3 for agent in agents_of(group)), WAIT_S)
            await scenario(group)

    asyncio.run(main())


def remove_shm(agent: Agent) -> None:
    shutil.rmtree(agent.context.shm, ignore_errors=True)


def remove_files(agent: Agent) -> None:
    for file in agent.context.shm.iterdir():
        if not file.is_dir():
            file.unlink(missing_ok=True)


@pytest.mark.parametrize(
    ("clean", "nodes", "source", "step"),
    [
        pytest.param(remove_shm, [0, 1], Source.STORAGE, 5, marks=pytest.mark.slow),
        pytest.param(remove_files, [1], Source.PEER, 7, marks=pytest.mark.exhaustive),
    ],
)
def test_a_job_restarts_after_a_cleaning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, clean: Any, nodes: list[int], source: Source, step: int
) -> None:
    async def scenario(group: Group) -> None:
        await train(group, 4, 5, 6, 7)
        await asyncio.to_thread((tmp_path / "work" / "until").write_text, "0")
        await group.until(lambda: group.coordinator.group.checkpoint_step == 5, WAIT_S)
        exits: list[int] = []
        monkeypatch.setattr(os, "_exit", exits.append)  # the agents share this process
        for index in nodes:
            clean(group.actors[index].agent)
            group.actors[index].responsive.clear()
        await group.until(lambda: exits, WAIT_S)
        for index in nodes:
            actor = group.actors[index]
            await group.kill_agent(index)
            actor.responsive.set()
        await group.until(lambda: group.coordinator.group.generation.number, WAIT_S)
        await train(group, step + 1)
        restore = group.coordinator.group.restore
        assert (restore.source, restore.step) == (source, step)

    run_after_three_steps(tmp_path, monkeypatch, scenario)


@pytest.mark.slow
def test_folders_are_locked_but_a_script_may_remove_its_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(group: Group) -> None:
        agent = agents_of(group)[0]
        for folder in (agent.context.shm, agent.context.tmp):
            with closing_fd(os.open(folder, os.O_RDONLY)) as held, pytest.raises(BlockingIOError):
                fcntl.flock(held, fcntl.LOCK_EX | fcntl.LOCK_NB)  # as systemd-tmpfiles does
        shutil.rmtree(agent.context.tmp)
        assert agent.parts.folders.list_cleaned() == []

    run_after_three_steps(tmp_path, monkeypatch, scenario)


@pytest.mark.exhaustive
def test_the_incident_names_rays_memory_monitor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from ray.exceptions import OutOfMemoryError

    from tests.workers import local_group

    async def scenario(group: Group) -> None:
        monkeypatch.setattr(local_group, "ActorDiedError", OutOfMemoryError("low on memory"))
        await group.kill_agent(1)
        (failure,) = await group.until(lambda: messages(group, EventReason.FAILURE), WAIT_S)
        assert "Ray killed it because the node was low on memory" in failure

    run_after_three_steps(tmp_path, monkeypatch, scenario)


@pytest.mark.exhaustive
def test_a_status_does_not_grow_with_restarts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("workers.agent.node_context.NOTED_LAUNCHES", 2)

    async def scenario(group: Group) -> None:
        agent = agents_of(group)[1]
        agent.context.notes.add(1, EventReason.SNAPSHOTS_DEGRADED, "0")
        for generation in range(1, 5):
            agent.context.notes.add(1, EventReason.MISCONFIGURED, str(generation))
            os.kill(agent.ranks.pids()[1], signal.SIGKILL)
            await group.until(lambda new=generation: agent.ranks.generation == new, WAIT_S)
            await train(group, 3 + generation)
        assert [text for *_, text in agent.status().notes if text.isdigit()] == ["0", "4"]
        assert messages(group, EventReason.SNAPSHOTS_DEGRADED) + messages(group, EventReason.MISCONFIGURED) == list("01234")

    run_after_three_steps(tmp_path, monkeypatch, scenario)


@as_root
def test_files_that_a_stranger_has_planted_are_neither_believed_nor_filled(tmp_path: Path) -> None:
    files = NodeFiles(tmp_path)
    set_trusted_peers(tmp_path, ["127.0.0.1"], "")
    assert _is_trusted(tmp_path, ip_address("127.0.0.1"), is_local=True)
    for file in (files.trusted(), files.snapshot(0, 0)):
        file.touch()
        os.chown(file, OTHER_UID, OTHER_UID)
    assert not _is_trusted(tmp_path, ip_address("127.0.0.1"), is_local=True)
    with pytest.raises(PermissionError):
        slot_file.SlotFile(files.snapshot(0, 0))._map(100)
    (tmp_path / "launcher.new").symlink_to(tmp_path / "victim")
    write_atomically(files.launcher_config(), b"state")
    assert not (tmp_path / "victim").exists()
