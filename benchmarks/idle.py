"""Measure the CPU and memory of three nodes without jobs: all processes of ``keepstep up``, and bare Ray with as many raylets.

``python benchmarks/idle.py [--rounds 5] [--seconds 30]``. Both run at the same time, so that other load on the machine affects both alike.
Memory is PSS: a page that several processes share counts once. Bare Ray has its default settings, no dashboard, no driver and no worker.
It starts Python helpers that KeepStep leaves out, so we also compare with only its raylets and its GCS.
"""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
from overhead import MARK, belongs
from recovery import spread
from systems.keepstep import KeepStep
from systems.system import SCRIPTS, START_LIMIT_S, end_in_order, environment, program, wait_for

NODES = 3
SETTLE_S = 45.0  # until monitors have started, and the first checks of the nodes are over
RAY_CORE = ("gcs_server", "raylet")


@dataclass(frozen=True)
class Use:
    """``cpu``: share of one core. ``pss``: bytes."""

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

    @property
    def ray_core(self) -> Use:
        return add_up([self.by_program[name] for name in RAY_CORE])


def add_up(uses: Collection[Use]) -> Use:
    return Use(sum(use.cpu for use in uses), sum(use.pss for use in uses), sum(use.processes for use in uses))


def measure(rounds: int, seconds: float) -> list[tuple[Sample, Sample]]:
    """Return (bare Ray, KeepStep) for each round."""
    with marked_home() as bare, bare_ray(bare), marked_home() as kept, KeepStep("KeepStep", "", {}, NODES).up(kept):
        time.sleep(SETTLE_S)
        samples = []
        for _ in range(rounds):
            meters = Meter(bare), Meter(kept)
            time.sleep(seconds)
            samples.append((meters[0].read(), meters[1].read()))
        return samples


@contextmanager
def marked_home() -> Iterator[Path]:
    """Yield a new folder, to which the processes belong that start from now on."""
    with tempfile.TemporaryDirectory(prefix="ks-", dir="/tmp", ignore_cleanup_errors=True) as home:  # short, for Ray's Unix sockets
        os.environ[MARK] = home
        yield Path(home)


@contextmanager
def bare_ray(home: Path) -> Iterator[None]:
    log = home / "output"
    # On loopback, without reports to Ray's makers, and with process titles that spare our mark
    env = environment() | {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0", "RAY_USAGE_STATS_ENABLED": "0", "SPT_NOENV": "1"}
    env["RAY_TMPDIR"] = str(home)
    with log.open("w") as output, program(str(SCRIPTS / "bare_ray.py"), str(NODES), env=env, output=output):
        wait_for(lambda: "Ray runtime started" in log.read_text(), START_LIMIT_S, "the start of Ray")
        yield


class Meter:
    """Measures the processes of ``home`` from now on."""

    def __init__(self, home: Path) -> None:
        self._home = home
        self._before, self._began = self._read_cpu(), time.monotonic()

    def _read_cpu(self) -> dict[psutil.Process, float]:
        """Return CPU seconds, including those of children that have ended."""
        seconds = {}
        for process in psutil.process_iter():
            with suppress(psutil.NoSuchProcess, OSError):
                if belongs(process, self._home):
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


def name_program(process: psutil.Process) -> str:
    """Return a process's title, or the script or module that its Python runs."""
    names = (Path(word).name for word in process.cmdline() if not word.startswith("-"))
    return next((name for name in names if not name.startswith("python")), process.name())


def print_table(samples: list[tuple[Sample, Sample]]) -> None:
    print("| system | program | processes | CPU, of one core | PSS, MB |\n|---|---|---|---|---|")
    for system, side in zip(("bare Ray", "KeepStep"), zip(*samples, strict=True), strict=True):
        for name in sorted({name for sample in side for name in sample.by_program}):
            print_row(system, name, [sample.by_program.get(name, Use(0.0, 0, 0)) for sample in side])
        print_row(system, "**all**", [sample.total for sample in side])
    print("\nKeepStep's CPU, median / min / max of the rounds:")
    print(f"- {spread((kept.total.cpu / bare.total.cpu for bare, kept in samples), 2)} times bare Ray")
    print(f"- {spread((kept.total.cpu / bare.ray_core.cpu for bare, kept in samples), 2)} times its raylets and GCS alone")


def print_row(system: str, name: str, uses: list[Use]) -> None:
    cpu, pss = statistics.median(use.cpu for use in uses), statistics.median(use.pss for use in uses)
    print(f"| {system} | {name} | {max(use.processes for use in uses)} | {cpu:.2%} | {pss / 1e6:.0f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=30, help="measured time per round")
    args = parser.parse_args()
    end_in_order()
    print_table(measure(args.rounds, args.seconds))


if __name__ == "__main__":
    main()
