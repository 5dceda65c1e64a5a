"""Where the time of a job went, and how its ranks compare. PURE.

A job's ledger sorts the time in which it held nodes into buckets, such as waiting for data. A color
of the chart covers one or more buckets. A rank's own work is the part of a step in which it loads
and computes. All ranks have the same step time, so only their own work shows which one is slow.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median_low
from typing import NamedTuple

from keepstep import schemas
from keepstep.common.formatting.ledger_buckets import BUCKETS
from keepstep.protocol.report import RankPhase
from orchestrator.core.insights.bottleneck import BottleneckKind, mean_step
from orchestrator.core.ledger.totals import FAILURES, WASTES
from workers.contract.messages import RankReport, RankState
from workers.contract.timesheet import Bucket
from workers.policy.diagnosis.verdict import has_failed

# By color: the name, and the ledger's rows that it covers.
USES = {
    "compute": (BUCKETS[Bucket.PRODUCTIVE], (Bucket.PRODUCTIVE,)),
    "comm": (BUCKETS[Bucket.COMMUNICATION], (Bucket.COMMUNICATION,)),
    "data": (BUCKETS[Bucket.DATA_WAIT], (Bucket.DATA_WAIT,)),
    "save": (BUCKETS[Bucket.CHECKPOINT], (Bucket.CHECKPOINT,)),
    "between": (BUCKETS[Bucket.BETWEEN_STEPS], (Bucket.BETWEEN_STEPS,)),
    "lost": ("lost to failures", FAILURES),
    "setup": ("starting and ending", WASTES["startup"][0]),
    "nodes": ("preparing and changing nodes", (Bucket.PREPARING, Bucket.MOVING)),
    "spare": (BUCKETS[Bucket.SPARE], (Bucket.SPARE,)),
    "unused": (BUCKETS[Bucket.IDLE_GPUS], (Bucket.IDLE_GPUS,)),
    "unmeasured": (BUCKETS[Bucket.UNMEASURED], (Bucket.UNMEASURED,)),
}
FINDINGS = {
    BottleneckKind.DATA: "Data loading holds it back",
    BottleneckKind.COMMUNICATION: "Communication holds it back",
    BottleneckKind.CHECKPOINT: "Saving holds it back",
}
# The shape and the word.
PHASES = {
    RankPhase.START: ("starting", "Starting"),
    RankPhase.RESTORE: ("starting", "Restoring"),
    RankPhase.COMPILE: ("starting", "Compiling"),
    RankPhase.STEP: ("running", "Training"),
    RankPhase.EVAL: ("running", "Evaluating"),
    RankPhase.SAVE: ("running", "Saving"),
    RankPhase.DONE: ("running", "Finishing"),
    RankPhase.PAUSED: ("suspended", "Paused"),
    RankPhase.SERVE: ("running", "Serving"),
}


class TimeShareRow(NamedTuple):
    color: str
    name: str
    explanation: str
    seconds: float
    share: float


class RankRow(NamedTuple):
    """One row of the table that compares a job's ranks.

    ``own_work``: seconds per step. ``deviation``: its distance from the median, as a share of the
    median.
    """

    report: RankReport
    own_work: float | None
    deviation: float | None


def split_held_time(totals: schemas.Totals) -> list[TimeShareRow]:
    """Return what jobs did while they held nodes, by color. The shares add up to 1."""
    shares = totals["share_by_bucket"]
    return [
        TimeShareRow(
            color,
            name[0].upper() + name[1:],
            # The rows of `keepstep usage` that this color combines.
            "; ".join(BUCKETS[bucket] for bucket in buckets if shares[bucket] and len(buckets) > 1),
            seconds=sum(totals["buckets"][bucket] for bucket in buckets),
            share=sum(shares[bucket] for bucket in buckets),
        )
        for color, (name, buckets) in USES.items()
        if any(shares[bucket] for bucket in buckets)
    ]


def build_rank_rows(ranks: Sequence[RankReport]) -> list[RankRow]:
    """Compare each rank's own work per step with the median of all ranks."""
    work_s_by_rank = {}
    for report in ranks:
        step = mean_step(report.recent_times)
        if step:
            work_s_by_rank[report.rank] = step.own_work
    # A single rank has nothing to be compared with.
    median_s = median_low(work_s_by_rank.values()) if len(work_s_by_rank) > 1 else 0
    rows = []
    for report in ranks:
        work_s = work_s_by_rank.get(report.rank)
        deviation = work_s / median_s - 1 if median_s and work_s is not None else None
        rows.append(RankRow(report, work_s, deviation))
    return sorted(rows, key=lambda row: row.report.rank)


def pick_notable_ranks(rows: Sequence[RankRow], limit: int) -> Sequence[RankRow]:
    """Return all rows if they fit. Else prefer failed ranks, then slow ones."""
    if len(rows) <= limit:
        return rows
    worst_first = sorted(rows, key=lambda row: (not has_failed(row.report), -(row.own_work or 0)))
    return worst_first[:limit]


def describe_rank_state(
    rank: RankReport, attempt_ended: bool, unreachable: bool
) -> tuple[str, str]:
    """Return the symbol and the label that show a rank's state.

    The last report of a lost rank still says that it trains, so ``attempt_ended`` and
    ``unreachable`` overrule its phase.
    """
    if has_failed(rank):
        return (
            "failed",
            f"Exit code {rank.exit_code}" if rank.signal is None else f"Signal {rank.signal}",
        )
    if rank.exit_code == 0 and not rank.signaled_by_us:
        return "succeeded", "Done"
    if attempt_ended or rank.state is RankState.EXITED:
        return "cancelled", "Stopped"
    if unreachable:
        return "unreachable", "Unreachable"
    # Show the phase only for a script that has called ``keepstep.start``.
    if rank.phase is not None and rank.reports_steps:
        return PHASES[rank.phase]
    return ("running", "Running") if rank.state is RankState.RUNNING else PHASES[RankPhase.START]
