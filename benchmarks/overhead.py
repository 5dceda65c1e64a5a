"""Measure what KeepStep costs when nothing fails: the same script with KeepStep and bare, in turns.

``python benchmarks/overhead.py [--steps-ms 20 200] [--ranks 2] [--pairs 5] [--seconds 20]``, or for a quick look ``--pairs 1 --seconds 5``.
Each turn starts from scratch, so a bare turn runs without server and Ray. The job has the default settings. We compare mean step times over
a whole turn, because they include all costs of KeepStep. The order alternates, so that drift cancels out.

A machine's speed varies by more than KeepStep costs. Three further figures vary less: the time in ``run.step``, the time that a rank waits
for a core, and the CPU time of all other processes. ``--no-snapshots`` leaves only the fixed costs in them.

``--measuring`` shows only what it costs to measure where the time of a step goes.
"""

import argparse
import math
import os
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from cpu_meter import MARK, Meter, Sample, list_uses
from intervals import student_t
from kills import first_step
from recovery import spread
from systems.bare import Bare
from systems.keepstep import KeepStep
from systems.system import Job, System, end_in_order

SCRIPT = "steady.py"
SETTLE_S = 15.0  # from the first step until the node's monitor has started
NEVER = 10**6  # steps


@dataclass(frozen=True)
class Turn:
    """Seconds per step, seconds of each ``run.step`` on rank 0, and what all other processes used.

    ``queued``: seconds per step in which a rank's training thread waited for a core, averaged over the ranks."""

    step: float
    inside: list[float]
    queued: float
    others: Sample

    @property
    def beside(self) -> float:
        """The share of one core that all other processes used."""
        return self.others.total.cpu


def measure(system: System, ranks: int, seconds: float) -> Turn:
    with tempfile.TemporaryDirectory(prefix="ks-bench-") as home:
        os.environ[MARK] = home
        for name in ("service", "job"):
            (Path(home) / name).mkdir()
        with system.up(Path(home) / "service") as service, service.submit(Path(home) / "job", ranks) as job:
            first_step(job)
            time.sleep(SETTLE_S)
            return watch(job, Path(home), seconds)


def watch(job: Job, home: Path, seconds: float) -> Turn:
    pids = {job.steps(rank)[-1].pid for rank in range(job.ranks)}
    meter = Meter(home, left_out=pids)
    time.sleep(1.0)  # the meter has just disturbed the ranks
    begin, queued_before = job.steps()[-1], read_queued_s(pids)
    time.sleep(seconds)
    end, queued = job.steps()[-1], read_queued_s(pids) - queued_before
    log = job.folder / "inside-0"
    inside = [float(line) for line in log.read_text().splitlines()[begin.step : end.step]] if log.exists() else []
    steps = end.step - begin.step
    return Turn((end.at - begin.at) / steps, inside, queued / steps, meter.read())


def read_queued_s(pids: set[int]) -> float:
    """Return how long the main threads of these processes have waited for a core, on average."""
    return statistics.fmean(int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9 for pid in pids)


def pair(step_ms: int, has_snapshots: bool = True) -> tuple[System, System]:
    """Return (bare, with KeepStep). All ranks are on one node, so that only one agent shares their cores."""
    env = {"BENCH_STEP_MS": str(step_ms)}
    checkpoint = {} if has_snapshots else {"every_steps": NEVER, "every_seconds": None, "snapshot_every_steps": NEVER}
    return Bare("bare", SCRIPT, env), KeepStep("KeepStep", SCRIPT, checkpoint, nodes=1, env=env)


def measure_pairs(step_ms: int, pairs: int, seconds: float, ranks: int = 2, has_snapshots: bool = True) -> list[tuple[Turn, Turn]]:
    """Return pairs of turns (bare, with KeepStep)."""
    turns = []
    for number in range(pairs):
        systems = pair(step_ms, has_snapshots)
        order = systems if number % 2 == 0 else systems[::-1]
        seen = {system.name: measure(system, ranks, seconds) for system in order}
        bare, kept = seen["bare"], seen["KeepStep"]
        turns.append((bare, kept))
        print(f"{step_ms} ms: {bare.step * 1000:.3f} ms bare, {kept.step * 1000:.3f} ms, {kept.step / bare.step - 1:+.2%}", flush=True)
    return turns


def describe_ratios(ratios: list[float], digits: int) -> str:
    """Format the geometric mean of independent ratios, with its 95 % confidence interval by Student's t."""
    mean = statistics.geometric_mean(ratios)
    if len(ratios) < 2:
        return f"{mean:.{digits}f}"
    error = statistics.stdev(map(math.log, ratios)) / math.sqrt(len(ratios))
    factor = math.exp(error * student_t(len(ratios) - 1))
    return f"{mean:.{digits}f} ({mean / factor:.{digits}f} to {mean * factor:.{digits}f})"


def summarize(turns: list[tuple[Turn, Turn]]) -> dict[str, str]:
    """Return the figures for pairs of turns (bare, with KeepStep), by their labels."""
    bare, kept = zip(*turns, strict=True)
    inside_us = [seconds * 1e6 for turn in kept for seconds in turn.inside]
    figures = {
        "bare step, ms: median / min / max": spread((turn.step * 1000 for turn in bare), 2),
        "with KeepStep, ms": spread((turn.step * 1000 for turn in kept), 2),
        "ratio (95 % interval)": describe_ratios([ours.step / theirs.step for theirs, ours in turns], 4),
        "fixed cost: the median `run.step`, µs": f"{statistics.median(inside_us):.0f}",
        "with snapshots: the mean `run.step`, µs": f"{statistics.fmean(inside_us):.0f}",
        "added wait for a core, µs per step": spread(((ours.queued - theirs.queued) * 1e6 for theirs, ours in turns), 0),
    }
    for name, uses in list_uses([turn.others for turn in kept]).items():
        figures[f"CPU of {name}, of one core"] = f"{statistics.fmean(use.cpu for use in uses):.2%}"
    return figures


def cost_of_measuring(steps_ms: list[int], ranks: int, seconds: float) -> None:
    print("| step | added time, µs (95 % interval) | added CPU time, µs |\n|---|---|---|", flush=True)
    torchrun = [sys.executable, "-P", "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={ranks}"]
    for step_ms in steps_ms:
        with tempfile.TemporaryDirectory(prefix="ks-bench-") as home:
            env = os.environ | {"BENCH_STEP_MS": str(step_ms), "OMP_NUM_THREADS": "1", "TMPDIR": home}
            subprocess.run([*torchrun, str(Path(__file__).parent / "scripts" / "measured.py"), home, str(seconds)], env=env, check=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps-ms", type=int, nargs="+", default=[20, 200])
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=20, help="measured time per turn")
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--no-snapshots", action="store_true")
    parser.add_argument("--measuring", action="store_true")
    args = parser.parse_args()
    if args.measuring:
        cost_of_measuring(args.steps_ms, args.ranks, args.seconds)
        return
    end_in_order()
    for step_ms in args.steps_ms:
        turns = measure_pairs(step_ms, args.pairs, args.seconds, args.ranks, not args.no_snapshots)
        print(f"\n| steps of {step_ms} ms, {args.ranks} ranks | {args.pairs} pairs of {args.seconds:.0f} s |\n|---|---|")
        for label, figure in summarize(turns).items():
            print(f"| {label} | {figure} |")


if __name__ == "__main__":
    main()
