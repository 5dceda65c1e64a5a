"""Computes what snapshots and a checkpoint cost, from the times of the undisturbed job. PURE.

We compare whole steps, so a cost includes waits for the GIL, the copy engine and memory.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from itertools import pairwise
from statistics import fmean, median

from api.cli.gpu_doctor.checks import AcceptanceCheck, DoctorJobResult
from keepstep.common.formatting.units import format_decimal_bytes, format_duration

SNAPSHOT_EVERY = 6
WARM_UP_STEPS = 3 * SNAPSHOT_EVERY  # the first snapshots allocate memory, and are checked in full
CHECKPOINT_STEP = WARM_UP_STEPS + 4 * SNAPSHOT_EVERY


def judge_timing(job: DoctorJobResult, bare: DoctorJobResult) -> Iterator[AcceptanceCheck]:
    """Report the costs in a job that has succeeded. No time is too long to pass."""
    seconds = _measure_steps(job)
    periods = [
        seconds[first : first + SNAPSHOT_EVERY]
        for first in range(WARM_UP_STEPS, CHECKPOINT_STEP, SNAPSHOT_EVERY)
    ]
    # A period begins with a snapshot, which has ended before its last two steps.
    step_s = median(one for period in periods for one in period[-2:])
    yield _judge_step(step_s, bare)
    yield _judge_snapshot(job, [sum(period) - SNAPSHOT_EVERY * step_s for period in periods])
    yield _judge_checkpoint(job, step_s)


def _measure_steps(job: DoctorJobResult) -> list[float]:
    """Return the seconds of rank 0's steps, each with its ``run.step``. The index is the step."""
    return [0.0, *(end - begin for begin, end in pairwise(job.ranks[0]["began_at"]))]


def _judge_step(step_s: float, bare: DoctorJobResult) -> AcceptanceCheck:
    if bare.problem:
        return bare.failed_check("step", bare.problem)
    bare_s = median(_measure_steps(bare)[WARM_UP_STEPS:])
    detail = f"{format_duration(bare_s)} bare, {_compare(step_s, bare_s)} without a snapshot"
    return AcceptanceCheck("step", "pass", detail, figures={"bare_s": bare_s, "step_s": step_s})


def _judge_snapshot(job: DoctorJobResult, costs_s: list[float]) -> AcceptanceCheck:
    if job.warnings:
        return job.failed_check("snapshot", job.warnings[0])
    return AcceptanceCheck(
        "snapshot",
        "pass",
        f"adds {median(costs_s) * 1000:.0f} ms to the steps "
        f"({min(costs_s) * 1000:.0f} to {max(costs_s) * 1000:.0f} in {len(costs_s)} snapshots)",
        figures={"cost_s": median(costs_s)},
    )


def _judge_checkpoint(job: DoctorJobResult, step_s: float) -> AcceptanceCheck:
    began_at = job.ranks[0]["began_at"]
    checkpoint = min(job.checkpoints, key=lambda one: one["step"], default=None)
    # The final checkpoint does not count, because no step runs beside it.
    if checkpoint is None or checkpoint["step"] >= len(began_at):
        return job.failed_check("checkpoint", "none was written during training")
    committed_at = datetime.fromisoformat(checkpoint["committed_at"]).timestamp()
    last_step = sum(at < committed_at for at in began_at)
    beside_s = _measure_steps(job)[checkpoint["step"] : last_step + 1]
    return AcceptanceCheck(
        "checkpoint",
        "pass",
        f"{format_decimal_bytes(checkpoint['bytes'])} written in "
        f"{format_duration(checkpoint['write_seconds'])}; {len(beside_s)} steps meanwhile took "
        f"{_compare(fmean(beside_s), step_s)} each, with their snapshots",
        figures={"write_s": checkpoint["write_seconds"], "step_s": fmean(beside_s)},
    )


def _compare(seconds: float, reference_s: float) -> str:
    return f"{format_duration(seconds)} ({100 * (seconds / reference_s - 1):+.1f} %)"
