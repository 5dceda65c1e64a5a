"""Measure the CPU time and the memory of the processes that a benchmark has started, by program."""

import time
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

MARK = "BENCH_HOME"  # environment variable of all processes of a system


@dataclass(frozen=True)
class Use:
    """``cpu``: share of one core. ``pss``: bytes; a page that several processes share counts once."""

    cpu: float
    pss: int
    processes: int = 1


@dataclass(frozen=True)
class Sample:
    """One system in one round."""

    by_program: dict[str, Use]

    @property
    def total(self) -> Use:
        return add_up(self.by_program.values())


def add_up(uses: Collection[Use]) -> Use:
    return Use(sum(use.cpu for use in uses), sum(use.pss for use in uses), sum(use.processes for use in uses))


def list_uses(samples: Collection[Sample]) -> dict[str, list[Use]]:
    """Return each program's use in every sample, and then the total."""
    names = sorted({name for sample in samples for name in sample.by_program})
    uses = {name: [sample.by_program.get(name, Use(0.0, 0, 0)) for sample in samples] for name in names}
    return uses | {"**all**": [sample.total for sample in samples]}


class Meter:
    """Measures the processes of ``home`` from now on, except those with the ids ``left_out``."""

    def __init__(self, home: Path, left_out: Collection[int] = ()) -> None:
        self._home, self._left_out = home, left_out
        self._before, self._began = self._read_cpu(), time.monotonic()

    def _read_cpu(self) -> dict[psutil.Process, float]:
        """Return CPU seconds, including those of children that have ended."""
        seconds = {}
        for process in psutil.process_iter():
            with suppress(psutil.NoSuchProcess, OSError):
                if process.pid not in self._left_out and belongs(process, self._home):
                    clock = ~process.pid << 3 | 2  # as clock_getcpuclockid(3); psutil counts in steps of 10 ms
                    seconds[process] = time.clock_gettime(clock) + sum(process.cpu_times()[2:4])
        return seconds

    def read(self) -> Sample:
        after, seconds = self._read_cpu(), time.monotonic() - self._began
        uses = defaultdict(list)
        for process, used in after.items():
            with suppress(psutil.NoSuchProcess):
                share = (used - self._before.get(process, 0.0)) / seconds
                uses[name_program(process)].append(Use(share, process.memory_full_info().pss))
        uses.pop("bare_ray.py", None)  # `ray start` would have exited
        return Sample({name: add_up(found) for name, found in uses.items()})


def belongs(process: psutil.Process, home: Path) -> bool:
    """Whether the system in ``home`` started the process, directly or indirectly."""
    try:
        return process.environ().get(MARK) == str(home)
    except psutil.Error:
        return False


def name_program(process: psutil.Process) -> str:
    """Return a process's title, or the script or module that its Python runs."""
    names = (Path(word).name for word in process.cmdline() if not word.startswith("-"))
    name = next((name for name in names if not name.startswith("python")), process.name())
    return name.partition(".")[0] if name.startswith("ray::") else name  # Ray adds the method that runs
