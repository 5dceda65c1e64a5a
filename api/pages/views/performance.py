"""Where the time of jobs went, for one job or day by day, and how a job's ranks compare. PURE.

A job's ledger sorts the time in which it held nodes into buckets, such as waiting for data. A color
of the chart covers one or more buckets. A rank's own work is the part of a step in which it loads
and computes. All ranks have the same step time, so only their own work shows which one is slow.
"""

from collections.abc import Sequence
from datetime import date, timedelta
from statistics import median_low
from typing import Literal, NamedTuple

from api.pages.formats import DAY, unix
from api.pages.views import charts
from keepstep import schemas
from keepstep.common.formatting import BUCKETS, find_last_step_time
from keepstep.protocol.report import RankPhase
from orchestrator.costs.rules.totals import FAILURES, WASTES
from orchestrator.jobs.rules.insights.bottleneck import BottleneckKind
from workers.contract.messages import Bucket

# A pause must exceed both to be mentioned.
QUIET_S = 60.0
QUIET_STEPS = 5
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
    seconds: float
    share: float


def split_held_time(totals: schemas.Totals) -> list[TimeShareRow]:
    """Return what jobs did while they held nodes, by color. The shares add up to 1."""
    shares = totals["share_by_bucket"]
    return [
        TimeShareRow(
            color,
            name[0].upper() + name[1:],
            seconds=sum(totals["buckets"][bucket] for bucket in buckets),
            share=sum(shares[bucket] for bucket in buckets),
        )
        for color, (name, buckets) in USES.items()
        if any(shares[bucket] for bucket in buckets)
    ]


def compare_ranks(ranks: Sequence[schemas.Rank]) -> dict[int, float]:
    """Return by rank how far its own work per step is from the median, as a share of the median."""
    work_s_by_rank = {
        rank["rank"]: rank["own_work_seconds"]
        for rank in ranks
        if rank["own_work_seconds"] is not None
    }
    # A single rank has nothing to be compared with.
    median_s = median_low(work_s_by_rank.values()) if len(work_s_by_rank) > 1 else 0
    return {rank: work_s / median_s - 1 for rank, work_s in work_s_by_rank.items() if median_s}


def sort_ranks(ranks: Sequence[schemas.Rank], slow: int | None) -> list[schemas.Rank]:
    """Put failed ranks first, and then the one that slows the job."""
    return sorted(ranks, key=lambda rank: (not rank["failed"], rank["rank"] != slow))


def measure_silence(job: schemas.Job, ranks: Sequence[schemas.Rank], now: float) -> float | None:
    """Return the seconds since a running job's last step, if that is unusually long ago."""
    last_step_at = find_last_step_time(job, ranks)
    if last_step_at is None:
        return None
    silent_s = now - unix(last_step_at)
    step_s = max(rank["step_seconds"] or 0 for rank in ranks)
    return silent_s if silent_s > max(QUIET_S, QUIET_STEPS * step_s) else None


def describe_rank_state(
    rank: schemas.Rank, attempt_ended: bool, unreachable: bool
) -> tuple[str, str]:
    """Return the symbol and the label that show a rank's state.

    The last report of a lost rank still says that it trains, so ``attempt_ended`` and
    ``unreachable`` overrule its phase.
    """
    if rank["failed"]:
        signal = rank["signal"]
        return "failed", f"Exit code {rank['exit_code']}" if signal is None else f"Signal {signal}"
    if rank["exit_code"] == 0 and not rank["signaled_by_us"]:
        return "succeeded", "Done"
    if attempt_ended or rank["state"] == "EXITED":
        return "cancelled", "Stopped"
    if unreachable:
        return "unreachable", "Unreachable"
    if rank["phase"] is not None and rank["reports_steps"]:
        return PHASES[RankPhase(rank["phase"])]
    return ("running", "Running") if rank["state"] == "RUNNING" else PHASES[RankPhase.START]


COLORS = {"Jobs": "var(--go)", "Lost to failures": "var(--lost)", "Idle GPUs": "var(--edge)"}
FIELD_BY_BASIS: dict[str, Literal["cost", "gpu_hours", "cpu_hours"]] = {
    "cost": "cost",
    "GPU hours": "gpu_hours",
    "CPU hours": "cpu_hours",
}


def list_periods(today: date) -> dict[str, tuple[date, date]]:
    """Return the first and last day of each period on offer."""
    end_of_last_month = today.replace(day=1) - timedelta(1)
    return {
        "Today": (today, today),
        "Last 7 days": (today - timedelta(6), today),
        "Last 30 days": (today - timedelta(29), today),
        "This month": (today.replace(day=1), today),
        "Last month": (end_of_last_month.replace(day=1), end_of_last_month),
    }


def format_day(day: date) -> str:
    return f"{day:%b} {day.day}"


def build_usage_chart(by_day: schemas.UsageReport, first: date, last: date) -> charts.Figure | None:
    """Chart the usage from the day ``first`` to the day ``last``; None for a single day."""
    if not date.min < first < last:
        return None
    total = by_day["total"]
    field = FIELD_BY_BASIS[total["basis"]]
    bars = {"Jobs": {row["key"]: row[field] for row in by_day["items"]}}
    if field == "cost":
        lost = {row["key"]: row["cost_of_failures"] or 0 for row in by_day["items"]}
        bars["Jobs"] = {day: (cost or 0) - lost[day] for day, cost in bars["Jobs"].items()}
        bars["Lost to failures"] = {**lost}
    if by_day["idle"] and by_day["idle"]["capacity_gpu_hours"] and field != "cpu_hours":
        bars["Idle GPUs"] = {row["day"]: row[field] for row in by_day["idle"]["days"]}
    traces = [
        {
            "type": "bar",
            "name": name,
            "x": [*amounts],
            "y": [*amounts.values()],
            "width": 800 * DAY,  # in milliseconds
            "marker": {"color": COLORS[name], "line": {"width": 0}},
        }
        for name, amounts in bars.items()
    ]
    unit = total["currency"] if field == "cost" else total["basis"]
    panel = charts.ChartPanel(f"{unit} per day", traces, 220, {"hoverformat": ",.2f"})
    # A bar is centered on the start of its day.
    days = [f"{first - timedelta(1)} 12:00", f"{last} 12:00"]
    x_axis = {"type": "date", "range": days, "tickformat": "%b %-d", "showgrid": False}
    return charts.stack_panels([panel], x_axis, barmode="stack", showlegend=True)
