"""Sums booked time, and derives cost, goodput, each incident's share and the largest waste. PURE.

Advice is given only if the job's owner can act on it. A failed job gets none: its owner must fix
the failure first.
"""

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

from keepstep.common.formatting import format_percent
from keepstep.protocol.report import ENOUGH_STEPS
from orchestrator.costs.model import (
    HOUR,
    BucketAmounts,
    HardwareShare,
    add_buckets,
    scale_buckets,
    subtract_buckets,
)
from orchestrator.costs.rules.prices import HourlyRate
from orchestrator.jobs.model.entities import Attempt, Job
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.insights.bottleneck import USE_ALL_GPUS, BottleneckVerdict
from workers.contract.messages import Bucket, Incident

FAILURES = (Bucket.RECOVERY, Bucket.REPEATED_STEPS)
OVERHEAD = tuple(
    bucket for bucket in Bucket if bucket not in (Bucket.PRODUCTIVE, Bucket.UNMEASURED, *FAILURES)
)
NOTABLE_SHARE = 0.05  # smaller shares get no advice
# Kind of waste -> its buckets, what people call it, and the remedy. That is empty if the job's
# owner can do nothing about it.
WASTES: dict[str, tuple[tuple[Bucket, ...], str, str]] = {
    "recovery": (
        (Bucket.RECOVERY,),
        "Recovering from failures",
        "See what failed with `keepstep incidents JOB`.",
    ),
    "repeated_steps": (
        (Bucket.REPEATED_STEPS,),
        "Repeating lost steps",
        (
            "Save more often: lower checkpoint.snapshot_every_steps and "
            "checkpoint.every_seconds, or your script's own interval."
        ),
    ),
    "preparing": (
        (Bucket.PREPARING,),
        "Preparing the nodes",
        "Keep the runtime the same between jobs, or set runtime.inherit.",
    ),
    "startup": (
        (Bucket.STARTUP, Bucket.FIRST_STEP, Bucket.ENDING),
        "Starting and ending",
        "",
    ),
    "data_wait": (
        (Bucket.DATA_WAIT,),
        "Waiting for data",
        "Use more data loader workers, or move the data to local disks.",
    ),
    "communication": (
        (Bucket.COMMUNICATION,),
        "Waiting for other ranks",
        "Use larger batches or fewer nodes.",
    ),
    "checkpoint": (
        (Bucket.CHECKPOINT,),
        "Saving state",
        "Save less often: check the job's `checkpoint` and the script's own saves.",
    ),
    "between_steps": (
        (Bucket.BETWEEN_STEPS,),
        "Work between steps",
        "Evaluate less often, or in a smaller job of its own.",
    ),
    "moving": ((Bucket.MOVING,), "Moving to other nodes", ""),
    "spare": (
        (Bucket.SPARE,),
        "Spare nodes",
        "Lower resources.spare_nodes if a slower recovery is acceptable.",
    ),
    "idle_gpus": ((Bucket.IDLE_GPUS,), "Holding idle GPUs", USE_ALL_GPUS),
    "unmeasured": (
        (Bucket.UNMEASURED,),
        "Work without reported steps",
        "Call `run.step()` in the script to see where this time goes.",
    ),
}


@dataclass(frozen=True)
class LedgerQuery:
    """Which periods to sum.

    ``group_by``: job, attempt, day, project, user, label:NAME, or None for one sum.
    Times are Unix seconds.
    """

    group_by: str | None = None
    since: float | None = None
    until: float | None = None
    job_ids: Collection[str] | None = None
    projects: Collection[str] | None = None


@dataclass(frozen=True)
class LedgerEntry:
    """The sum of periods with the same group, nodes and prices.

    ``start``: of the first. ``name``: of one of their jobs.
    """

    key: str | float | None
    name: str
    start: float
    shares: tuple[HardwareShare, ...]
    buckets: BucketAmounts
    steps: float


@dataclass(frozen=True)
class WasteFinding:
    kind: str
    message: str
    next_step: str


@dataclass
class LedgerTotals:
    """Amounts by bucket.

    ``costs`` is empty if nothing has a price. ``seconds`` follow the nodes that train.
    """

    seconds: BucketAmounts = field(default_factory=dict)
    gpu_hours: BucketAmounts = field(default_factory=dict)
    cpu_hours: BucketAmounts = field(default_factory=dict)
    costs: BucketAmounts = field(default_factory=dict)
    steps: float = 0.0
    missing_prices: frozenset[str] = frozenset()

    @property
    def held_s(self) -> float:
        return sum(self.seconds.values())

    def cost(self, buckets: Iterable[Bucket] = Bucket) -> float | None:
        """Return the cost of ``buckets``; None if all prices are missing."""
        return None if self.missing_prices and not self.costs else _sum_buckets(self.costs, buckets)

    @property
    def cost_per_1000_steps(self) -> float | None:
        cost = self.cost()
        return 1000 * cost / self.steps if cost is not None and round(self.steps) else None

    @property
    def basis(self) -> Literal["cost", "GPU hours", "CPU hours"]:
        """What all shares refer to: money if all prices are known, else GPU or CPU hours."""
        if any(self.costs.values()) and not self.missing_prices:
            return "cost"
        return "GPU hours" if any(self.gpu_hours.values()) else "CPU hours"

    def share(self, buckets: Iterable[Bucket]) -> float:
        """Return the part of ``basis`` that ``buckets`` have together, from 0 to 1."""
        by_basis = {"cost": self.costs, "GPU hours": self.gpu_hours, "CPU hours": self.cpu_hours}
        amounts = by_basis[self.basis]
        whole = sum(amounts.values())
        return _sum_buckets(amounts, buckets) / whole if whole else 0.0

    def goodput(self) -> float | None:
        """Return the share that went into new steps; None without steps."""
        has_steps = self.steps > 0 or Bucket.REPEATED_STEPS in self.seconds
        return self.share([Bucket.PRODUCTIVE]) if has_steps else None

    @property
    def largest_waste(self) -> WasteFinding | None:
        """The largest waste with its remedy; None if no waste is notable."""
        share, kind = max((self.share(buckets), kind) for kind, (buckets, _, _) in WASTES.items())
        if share >= NOTABLE_SHARE:
            _, name, remedy = WASTES[kind]
            message = f"{name} took {format_percent(share, decimals=1)} of the {self.basis}."
            return WasteFinding(kind, message, remedy)
        return None


def sum_entries(
    entries: Iterable[LedgerEntry], find_rate: Callable[[HardwareShare, float], HourlyRate]
) -> LedgerTotals:
    """Sum up time, GPU hours, CPU hours and cost. ``find_rate``: of hardware at a Unix time."""
    totals = LedgerTotals()
    for entry in entries:
        totals.seconds = add_buckets(totals.seconds, entry.buckets)
        totals.steps += entry.steps
        for share in entry.shares:
            seconds = _divide_time(entry, share)
            rate = find_rate(share, entry.start)
            _add_at_rate(totals.gpu_hours, seconds, per_hour=share.gpus)
            _add_at_rate(totals.cpu_hours, seconds, per_hour=share.cpus)
            if rate.hourly is not None:
                _add_at_rate(totals.costs, seconds, per_hour=rate.hourly)
            totals.missing_prices |= rate.missing
    return totals


def _add_at_rate(totals: BucketAmounts, buckets: BucketAmounts, per_hour: float) -> None:
    """Add to ``totals`` what the seconds in ``buckets`` amount to at the rate ``per_hour``."""
    for bucket, seconds in buckets.items():
        totals[bucket] = totals.get(bucket, 0.0) + seconds * per_hour / HOUR


def _divide_time(entry: LedgerEntry, share: HardwareShare) -> BucketAmounts:
    """Return the seconds of one part of an entry's hardware, by bucket.

    Idle GPUs take their share of the work. A failure or a wait keeps its whole cost.
    """
    if share.booked_as:
        return {share.booked_as: sum(entry.buckets.values())}
    if not share.idle_gpus:
        return entry.buckets
    work = {
        bucket: entry.buckets.get(bucket, 0.0) for bucket in (Bucket.PRODUCTIVE, Bucket.UNMEASURED)
    }
    wasted = scale_buckets(work, share.idle_gpus / share.gpus)
    return add_buckets(
        subtract_buckets(entry.buckets, wasted), {Bucket.IDLE_GPUS: sum(wasted.values())}
    )


def _sum_buckets(amounts: BucketAmounts, buckets: Iterable[Bucket]) -> float:
    return sum(amounts.get(bucket, 0.0) for bucket in buckets)


def share_failures(
    incidents: Sequence[Incident], attempts: Sequence[Attempt], lost_s: float
) -> list[float]:
    """Return each incident's share, from 0 to 1, by how long its outage has held nodes.

    ``incidents`` and ``attempts``: all of the job, oldest first. ``lost_s``: its seconds lost to
    failures. An outage lasts until the next new step or the next failure. The job's last one may
    have neither, and then gets the rest of ``lost_s``.
    """
    next_failures = [incident.at for incident in incidents[1:]]
    outages_s: list[float] = []
    for incident, next_at in zip(incidents, [*next_failures, math.inf], strict=False):
        end = min(incident.recovered_at or math.inf, next_at)
        if end == math.inf:
            outages_s.append(max(0.0, lost_s - sum(outages_s)))
        else:
            outages_s.append(sum(_overlap_s(attempt, incident.at, end) for attempt in attempts))
    whole_s = sum(outages_s)
    return [seconds / whole_s if whole_s else 1 / len(incidents) for seconds in outages_s]


def _overlap_s(attempt: Attempt, start: float, end: float) -> float:
    return max(0.0, min(end, attempt.ended_at or end) - max(start, attempt.created_at))


def advise_on_speed(
    verdict: BottleneckVerdict, job: Job, totals: LedgerTotals
) -> BottleneckVerdict:
    """Return the verdict, without advice if the job has failed or has not got past its start."""
    has_worked = Bucket.PRODUCTIVE in totals.seconds or Bucket.UNMEASURED in totals.seconds
    if has_worked and job.state is not JobState.FAILED:
        return verdict
    return replace(verdict, next_step="")


def advise_on_waste(waste: WasteFinding, job: Job, totals: LedgerTotals) -> WasteFinding:
    """Return the waste with the job's id filled into its advice.

    Drop the advice if the job has failed, or has made too few steps to judge.
    """
    # A script that reports no steps never has enough, so its advice to report them stays.
    is_young = (
        not job.state.final and totals.steps < ENOUGH_STEPS and waste.kind != Bucket.UNMEASURED
    )
    if is_young or job.state is JobState.FAILED:
        return replace(waste, next_step="")
    return replace(waste, next_step=waste.next_step.replace("JOB", job.id))
