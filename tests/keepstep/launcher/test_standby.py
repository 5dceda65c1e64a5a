"""Which memory a standby process prefaults, and which it leaves alone."""

import mmap
import os
import resource
import signal
import socket
from collections.abc import Callable
from pathlib import Path

import pytest

from keepstep.launcher.rank_process import prefault_pages, wait_for_order
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.status_page import StatusPage

PAGES = 500


def faults() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt


def in_fork(work: Callable[[], int]) -> int:
    """What ``work`` gives in a fork of this process."""
    here, there = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.write(there, b"%d\n" % work())
        os._exit(0)
    os.close(there)
    with os.fdopen(here) as answer:
        said = answer.readline()
    os.waitpid(pid, 0)
    return int(said)


@pytest.fixture
def memory() -> mmap.mmap:
    """Written by this process, so that forks share it."""
    made = mmap.mmap(-1, 2 * PAGES * mmap.PAGESIZE, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    made[:] = b"x" * len(made)
    return made


def count_write_faults(memory: mmap.mmap, first: int, pages: int) -> int:
    """Faults of writing one byte into each page."""
    before = faults()
    for n in range(first, first + pages):
        memory[n * mmap.PAGESIZE] = 1
    return faults() - before


def test_nothing_is_prefaulted_from_a_rank_that_has_ended(memory: mmap.mmap) -> None:
    gone = os.fork()
    if gone == 0:
        os._exit(0)
    os.waitpid(gone, 0)
    assert in_fork(lambda: (prefault_pages(gone), count_write_faults(memory, 0, PAGES))[1]) >= PAGES


@pytest.mark.parametrize(
    ("step", "limit_s", "free_kb", "prepares"),
    [(1, 600, 10**9, True), (0, 600, 10**9, False), (0, 0, 10**9, True), (1, 600, 1000, False)],
    ids=["the rank trains", "the rank is still starting", "the rank never reports steps", "little free memory"],
)
def test_a_standby_prepares_once_the_rank_trains_and_only_with_room(
    memory: mmap.mmap, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: int, limit_s: float, free_kb: int, prepares: bool
) -> None:
    (meminfo := tmp_path / "meminfo").write_text(f"MemAvailable: {free_kb} kB")
    monkeypatch.setattr("keepstep.system.resource_limits.MEMINFO", meminfo)
    monkeypatch.setattr("keepstep.launcher.rank_process.FIRST_STEP_S", limit_s)
    StatusPage.create(NodeFiles(tmp_path).status_page(3), 0, 0).finish_step(step, 1.0)

    def stand_by() -> int:
        launcher, link = socket.socketpair()
        if (rank := os.fork()) == 0:
            count_write_faults(memory, 0, PAGES)
            launcher.send(b"!")
            signal.pause()
        try:
            link.recv(1)
            launcher.shutdown(socket.SHUT_WR)
            wait_for_order(link.detach(), tmp_path, {rank: 3})
            return count_write_faults(memory, 0, PAGES)
        finally:
            os.kill(rank, signal.SIGKILL)
            os.waitpid(rank, 0)

    assert (in_fork(stand_by) < PAGES) == prepares
