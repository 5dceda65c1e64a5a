"""Parts that hang or send unreadable data never block a group forever."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from keepstep.protocol.report import Source
from keepstep.system.process_tree import read_process_state
from tests.workers.local_ranks import ranked
from workers.agent.ranks import launcher_client
from workers.checkpoint.catalog import clear_staged
from workers.contract.agent_messages import LaunchOrder, RestoreOrder
from workers.contract.secrets import Secrets
from workers.preparation.working_dir import find_missing_files

SLEEPS = "import time\ntime.sleep(600)\n"


@pytest.mark.slow
async def test_a_launcher_that_does_not_answer_is_ended_with_its_ranks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launcher_client, "STOP_S", 0.5)
    async with ranked(tmp_path, SLEEPS, ranks=2) as one:
        pids = list(one.ranks.pids().values())
        assert one.launcher.pid is not None
        os.kill(one.launcher.pid, signal.SIGSTOP)
        assert await one.ranks.stop(0) == []
        assert not one.ranks.living
        assert not one.launcher.is_alive
        assert [pid for pid in pids if read_process_state(pid) not in (None, "Z")] == []


@pytest.mark.slow
async def test_a_stop_does_not_wait_for_a_new_launcher_that_still_imports(tmp_path: Path) -> None:
    """It would answer after the import only, which takes longer than the patience with one that does not answer."""
    async with ranked(tmp_path, SLEEPS, ranks=2) as one:
        first = one.launcher.pid
        assert first is not None
        os.kill(first, signal.SIGKILL)
        await one.until(lambda: not one.ranks.living)
        one.launcher.start(one.launcher.runtime, one.work)
        second = one.launcher.pid
        assert second is not None
        os.kill(second, signal.SIGSTOP)
        assert await asyncio.wait_for(one.ranks.stop(0), 1) == []
        os.kill(second, signal.SIGCONT)
        await one.until(lambda: one.launcher.ready)
        assert one.launcher.pid == second


@pytest.mark.slow
async def test_a_launcher_that_keeps_exiting_is_given_up_even_if_its_output_was_deleted(tmp_path: Path) -> None:
    async with ranked(tmp_path, SLEEPS) as one:
        for _ in range(launcher_client.MAX_EARLY_EXITS + 1):  # the first launcher is ready
            if not one.launcher.is_alive:
                one.launcher.start(one.launcher.runtime, one.work)
            assert one.launcher.pid is not None
            os.kill(one.launcher.pid, signal.SIGKILL)
            one.context.shm_files.launcher_output().unlink(missing_ok=True)
            await one.until(lambda: not one.launcher.is_alive)
        assert one.launcher.problem == "the job's Python exited 3 times before it was ready, at last with -9: no output"


@pytest.mark.slow
async def test_an_exception_with_undecodable_bytes_is_reported(tmp_path: Path) -> None:
    async with ranked(tmp_path, "raise FileNotFoundError('caf\\udce9.txt')\n") as one:
        (report,) = await one.all_ended()
        assert report.error is not None
        assert report.error.message == "caf\\udce9.txt"


def test_a_file_that_cannot_be_looked_for_is_missing(tmp_path: Path) -> None:
    (tmp_path / "there").touch()
    assert find_missing_files(tmp_path, ("there", "x" * 300, "there/below", "no\0name")) == ("x" * 300, "there/below", "no\0name")


def test_a_new_agent_frees_what_a_killed_one_had_staged(tmp_path: Path) -> None:
    for name in ("staged-1", ".staged-2.abc", "snap-0-0"):
        (tmp_path / name).mkdir()
    clear_staged(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["snap-0-0"]


@pytest.mark.slow
async def test_many_ranks_with_large_secrets_are_launched_by_a_launcher_that_pauses(tmp_path: Path) -> None:
    """The launch orders exceed the buffer of the connection to the launcher."""
    async with ranked(tmp_path, "import time; time.sleep(600)\n", ranks=64, secrets=Secrets({"LARGE": "x" * 60_000})) as one:
        await one.ranks.stop(0)
        launcher = one.launcher.pid
        assert launcher is not None
        os.kill(launcher, signal.SIGSTOP)
        one.ranks.launch(LaunchOrder(1, RestoreOrder(Source.NONE, 0), 1, "127.0.0.1", 1, False), None)
        os.kill(launcher, signal.SIGCONT)
        await one.until(lambda: len(one.ranks.pids()) == 64)
        assert await one.ranks.stop(1) == []
        assert not one.ranks.living
