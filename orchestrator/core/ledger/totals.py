"""Sums booked time, derives cost and goodput, and names the largest waste. PURE.

A bucket is a use of time, such as new steps or recovery. An entry's ``shares`` are the hardware
that a job held, grouped by node labels. A share with ``booked_as`` does not train, and its whole
cost goes into that bucket.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace

from keepstep.common.formatting.ledger_buckets import ShareBasis
from keepstep.common.formatting.units import format_percent
from orchestrator.core.insights.bottleneck import USE_ALL_GPUS
from orchestrator.core.ledger.prices import HourlyRate
from orchestrator.core.model.periods import (
    HOUR,
    BucketAmounts,
    HardwareShare,
    add_buckets,
    scale_buckets,
    subtract_buckets,
)
from workers.contract.timesheet import Bucket

FAILURES = (Bucket.RECOVERY, Bucket.REPEATED_STEPS)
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

    ``group_by``: job (a set counts as one), member, attempt, day, project, user,
    label:NAME, or None for one sum. Times are Unix seconds.
    """

    group_by: str | None = None
    since: float | None = None
    until: float | None = None
    job_ids: Collection[str] | None = None
    projects: Collection[str] | None = None
    set_ids: Collection[str] | None = None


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

    @property
    def booked_as(self) -> Bucket | None:
        """The bucket of a part from ``split_entry`` whose hardware does not train."""
        return self.shares[0].booked_as if self.shares else None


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
    def basis(self) -> ShareBasis:
        """The measure in which shares of this time are given: cost, GPU hours or CPU hours."""
        return ShareBasis.choose(
            self.costs, self.gpu_hours, self.cpu_hours, bool(self.missing_prices)
        )

    def goodput(self) -> float | None:
        """Return the share of ``basis`` that went into new steps (0 to 1); None without steps."""
        has_steps = self.steps > 0 or Bucket.REPEATED_STEPS in self.seconds
        return self.basis.share([Bucket.PRODUCTIVE]) if has_steps else None

    @property
    def largest_waste(self) -> WasteFinding | None:
        """The largest waste with its remedy; None if no waste is notable."""
        basis = self.basis
        share, kind = max((basis.share(buckets), kind) for kind, (buckets, _, _) in WASTES.items())
        if share >= NOTABLE_SHARE:
            _, name, remedy = WASTES[kind]
            message = f"{name} took {format_percent(share, decimals=1)} of the {basis.name}."
            return WasteFinding(kind, message, remedy)
        return None


def split_entry(entry: LedgerEntry) -> list[LedgerEntry]:
    """Split an entry into parts that can each be priced by themselves.

    The first is the hardware that trains. Each share that does not train, such as spare nodes,
    follows with all the entry's time in its own bucket.
    """
    seconds = sum(entry.buckets.values())
    extra = [
        replace(entry, shares=(share,), buckets={share.booked_as: seconds}, steps=0)
        for share in entry.shares
        if share.booked_as
    ]
    if not extra:
        return [entry]
    training = tuple(share for share in entry.shares if share.booked_as is None)
    return [replace(entry, shares=training), *extra]


def sum_entries(priced: Iterable[tuple[LedgerEntry, HourlyRate]]) -> LedgerTotals:
    """Sum up the time, GPU hours, CPU hours and cost of parts from ``split_entry``."""
    result = LedgerTotals()
    for entry, rate in priced:
        gpus = sum(share.gpus for share in entry.shares)
        cpus = sum(share.cpus for share in entry.shares)
        if not entry.booked_as:  # otherwise the training part already has these seconds
            # At a rate of ``HOUR`` per hour, the seconds stay seconds.
            _add_at_rate(result.seconds, entry.buckets, per_hour=HOUR)
        billed = _separate_idle_gpus(entry)
        _add_at_rate(result.gpu_hours, billed, per_hour=gpus)
        _add_at_rate(result.cpu_hours, billed, per_hour=cpus)
        if rate.hourly is not None:
            _add_at_rate(result.costs, billed, per_hour=rate.hourly)
        result.steps += entry.steps
        result.missing_prices |= rate.missing
    return result


def _add_at_rate(totals: BucketAmounts, buckets: BucketAmounts, per_hour: float) -> None:
    """Add to ``totals`` what the seconds in ``buckets`` amount to at the rate ``per_hour``."""
    for bucket, seconds in buckets.items():
        totals[bucket] = totals.get(bucket, 0.0) + seconds * per_hour / HOUR


def _separate_idle_gpus(entry: LedgerEntry) -> BucketAmounts:
    """Move the idle GPUs' share of the work to their own bucket.

    A failure or a wait keeps its whole cost, because it is the cause.
    """
    idle = sum(share.idle_gpus for share in entry.shares)
    if not idle:
        return entry.buckets
    work = {
        bucket: entry.buckets.get(bucket, 0.0) for bucket in (Bucket.PRODUCTIVE, Bucket.UNMEASURED)
    }
    wasted = scale_buckets(work, idle / sum(share.gpus for share in entry.shares))
    return add_buckets(
        subtract_buckets(entry.buckets, wasted), {Bucket.IDLE_GPUS: sum(wasted.values())}
    )


def _sum_buckets(amounts: BucketAmounts, buckets: Iterable[Bucket]) -> float:
    return sum(amounts.get(bucket, 0.0) for bucket in buckets)
