"""Reads the ranks' own logs. Steps and times come from them, never from the system under test."""

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class Step(NamedTuple):
    at: float
    number: int
    pid: int  # on its host
    host: int


class Progress:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._steps: dict[int, list[Step]] = {}
        self._offsets: dict[int, int] = {}

    def read(self, rank: int = 0) -> list[Step]:
        """Return all steps of a rank, including repeated ones."""
        steps = self._steps.setdefault(rank, [])
        with suppress(FileNotFoundError), (self.folder / f"rank-{rank}").open("rb") as log:
            log.seek(self._offsets.get(rank, 0))
            while (line := log.readline()).endswith(b"\n"):
                at, number, pid, host = line.split()
                steps.append(Step(float(at), int(number), int(pid), int(host.removeprefix(b"host-"))))
                self._offsets[rank] = log.tell()
        return steps

    def best_step(self) -> int:
        return max((step.number for step in self.read()), default=0)

    def count_repeated(self) -> int:
        steps = self.read()
        return len(steps) - len({step.number for step in steps})

    def await_new_steps(self, count: int, limit_s: float) -> bool:
        goal = self.best_step() + count
        return wait_until(lambda: self.best_step() >= goal, limit_s)


def wait_until(is_done: Callable[[], bool], limit_s: float) -> bool:
    deadline = time.monotonic() + limit_s
    while not is_done():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.1)
    return True
