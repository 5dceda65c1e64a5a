"""Measure what KeepStep costs when nothing fails: the same script with KeepStep and bare, in turns.

``python benchmarks/overhead.py [--steps-ms 20 200] [--pairs 5] [--seconds 20]``, or for a quick look ``--pairs 1 --seconds 5``. Each turn
starts from scratch, so a bare turn runs without server and Ray. Snapshots are ``auto``, and there is a checkpoint about every ten seconds.
We compare mean step times over a whole turn, because they include all costs of KeepStep. The order alternates, so that drift cancels out.

``--measuring`` shows only what it costs to measure where the time of a step goes.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import psutil
from kills import first_step
from recovery import spread
from systems.bare import Bare
from systems.keepstep import KeepStep
from systems.system import Job, System, end_in_order

SCRIPT = "steady.py"
SETTLE_S = 5.0  # from the first step until the snapshot interval is settled
CHECKPOINT_S = 10.0
MARK = "BENCH_HOME"  # environment variable of all processes of a turn


@dataclass(frozen=True)
class Turn:
    """Seconds per step, seconds of each ``run.step`` on rank 0, and the share of one core that all other processes used."""

    step: float
    inside: list[float]
    beside: float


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
    others = [process for process in psutil.process_iter() if process.pid not in pids and belongs(process, home)]
    before = sum(map(cpu_seconds, others))
    begin = job.steps()[-1]
    time.sleep(seconds)
    end = job.steps()[-1]
    beside = (sum(map(cpu_seconds, others)) - before) / seconds
    log = job.folder / "inside-0"
    inside = [float(line) for line in log.read_text().splitlines()[begin.step : end.step]] if log.exists() else []
    return Turn((end.at - begin.at) / (end.step - begin.step), inside, beside)


def belongs(process: psutil.Process, home: Path) -> bool:
    """Whether this turn started the process, directly or indirectly."""
    try:
        return process.environ().get(MARK) == str(home)
    except psutil.Error:
        return False


def cpu_seconds(process: psutil.Process) -> float:
    try:
        return sum(process.cpu_times()[:2])
    except psutil.NoSuchProcess:
        return 0.0


def pair(step_ms: int) -> tuple[System, System]:
    """Return (bare, with KeepStep). All ranks are on one node, so that only one agent shares their cores."""
    env = {"BENCH_STEP_MS": str(step_ms)}
    checkpoint = {"every_steps": round(CHECKPOINT_S * 1000 / step_ms)}
    return Bare("bare", SCRIPT, env), KeepStep("KeepStep", SCRIPT, checkpoint, nodes=1, env=env)


def measure_pairs(step_ms: int, pairs: int, seconds: float, ranks: int = 2) -> list[tuple[Turn, Turn]]:
    """Return pairs of turns (bare, with KeepStep)."""
    turns = []
    for number in range(pairs):
        systems = pair(step_ms)
        order = systems if number % 2 == 0 else systems[::-1]
        seen = {system.name: measure(system, ranks, seconds) for system in order}
        bare, kept = seen["bare"], seen["KeepStep"]
        turns.append((bare, kept))
        print(f"{step_ms} ms: {bare.step * 1000:.3f} ms bare, {kept.step * 1000:.3f} ms, {kept.step / bare.step - 1:+.2%}", flush=True)
    return turns


def row(step_ms: int, turns: list[tuple[Turn, Turn]]) -> str:
    """Format the table row for pairs of turns (bare, with KeepStep)."""
    cells = [f"{step_ms} ms"]
    cells += [spread((turn.step * 1000 for turn in side), 2) for side in zip(*turns, strict=True)]
    cells.append(spread((kept.step / bare.step for bare, kept in turns), 4))
    kept = [kept for _, kept in turns]
    inside = [seconds for turn in kept for seconds in turn.inside]
    cells.append(f"{statistics.median(inside) * 1000:.3f} / {statistics.fmean(inside) * 1000:.3f} / {max(inside) * 1000:.3f}")
    cells.append(f"{statistics.median(sum(turn.inside) / len(turn.inside) / turn.step for turn in kept):.2%}")
    cells.append(f"{statistics.median(turn.beside for turn in kept):.1%}")
    return f"| {' | '.join(cells)} |"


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
    parser.add_argument("--measuring", action="store_true")
    args = parser.parse_args()
    if args.measuring:
        cost_of_measuring(args.steps_ms, args.ranks, args.seconds)
        return
    end_in_order()
    rows = [row(step_ms, measure_pairs(step_ms, args.pairs, args.seconds, args.ranks)) for step_ms in args.steps_ms]
    print(f"\n{args.ranks} ranks, {args.pairs} pairs of {args.seconds:.0f} s; median / min / max of the pairs\n")
    print("| step | bare, ms | with KeepStep, ms | ratio | run.step, ms: median / mean / max | its share | all else, of one core |")
    print("|---|---|---|---|---|---|---|")
    print("\n".join(rows))


if __name__ == "__main__":
    main()
