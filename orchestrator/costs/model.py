"""The periods in which attempts held nodes, and the limits on their cost. PURE.

Invariants
- Periods follow each other without gaps, and the buckets of each add up to its length. A period has
  one set of hardware and lies within one UTC hour, so it has one price and belongs to one day.
- A limit stays reached until someone sets it again, or its month ends. So jobs that stop just below
  it do not start again.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime

from workers.contract.messages import TIMED_BUCKETS, Bucket, Timesheet

HOUR = 3600.0
# The time of new steps.
STEPPING = (
    Bucket.PRODUCTIVE,
    Bucket.DATA_WAIT,
    Bucket.COMMUNICATION,
    Bucket.CHECKPOINT,
    Bucket.BETWEEN_STEPS,
)
TINY_S = 1e-5  # above the rounding error of Unix times
BucketAmounts = dict[Bucket, float]


@dataclass(frozen=True)
class HardwareShare:
    """The GPUs and cores that an attempt holds on all nodes with the same ``labels``.

    ``booked_as``: they do not train, so their cost goes into this bucket, whatever the job does
    meanwhile.
    """

    gpus: int
    cpus: float
    labels: tuple[tuple[str, str], ...] = ()
    booked_as: Bucket | None = None
    idle_gpus: int = 0  # the part of ``gpus`` that was measured as idle


@dataclass(frozen=True)
class LedgerPeriod:
    """A stretch of time in which an attempt held the same hardware.

    ``start``: Unix seconds on the server's clock. ``steps``: new steps.
    """

    number: int
    start: float
    shares: tuple[HardwareShare, ...]
    seconds: float = 0.0
    buckets: BucketAmounts = field(default_factory=dict)
    steps: float = 0.0

    @property
    def end(self) -> float:
        return self.start + self.seconds


@dataclass(frozen=True)
class AttemptMeter:
    """The server's running bill of an attempt.

    Its ``open`` periods are divided again at each booking, because the timesheet's newest seconds
    can still change their bucket.
    """

    open: tuple[LedgerPeriod, ...]  # never empty
    closed: BucketAmounts = field(default_factory=dict)  # the seconds before the open periods
    sheet: Timesheet | None = None  # the newest
    unreported_s: float = 0.0  # booked since then
    steps: int = 0  # the timesheet's count up to which steps are in periods
    gone: tuple[int, ...] = ()  # indexes of the attempt's nodes that are lost or have left it
    # By index: the nodes that it pays for, but that do not train.
    extra: dict[int, Bucket] = field(default_factory=dict)
    idle_gpus: dict[str, int] = field(default_factory=dict)  # how many are idle now, by node id
    had_idle_gpus: bool = False

    @property
    def booked_until(self) -> float:
        return self.open[-1].end

    @property
    def sheet_s(self) -> float:
        return self.sheet.total_s if self.sheet else 0.0


@dataclass(frozen=True)
class WaitTimes:
    """Seconds in which a job held no nodes."""

    queued_s: float = 0.0
    suspended_s: float = 0.0
    awaited_s: float = 0.0  # until the jobs in its ``after`` had ended


def add_buckets(*parts: Mapping[Bucket, float]) -> BucketAmounts:
    """Add up the amounts of each bucket. Negative amounts and rounding errors are ignored."""
    total: BucketAmounts = {}
    for part in parts:
        for bucket, amount in part.items():
            if amount > TINY_S:
                total[bucket] = total.get(bucket, 0.0) + amount
    return total


def subtract_buckets(whole: BucketAmounts, part: BucketAmounts) -> BucketAmounts:
    """Subtract ``part``, but not below zero."""
    return {
        bucket: left
        for bucket, amount in whole.items()
        if (left := amount - part.get(bucket, 0.0)) > TINY_S
    }


def scale_buckets(buckets: BucketAmounts, factor: float) -> BucketAmounts:
    return {bucket: amount * factor for bucket, amount in buckets.items()}


def extend_periods(
    periods: Sequence[LedgerPeriod], end: float, new_steps: float
) -> tuple[LedgerPeriod, ...]:
    """Lengthen ``periods`` to the Unix time ``end``, and spread ``new_steps`` over the added time.

    A new period begins at each full hour. No period gets shorter.
    """
    *result, last = periods
    while (hour_end := ((last.start + TINY_S) // HOUR + 1) * HOUR) < end - TINY_S:
        added_steps = new_steps * (hour_end - last.end) / (end - last.end)
        result.append(replace(last, seconds=hour_end - last.start, steps=last.steps + added_steps))
        last = LedgerPeriod(last.number + 1, hour_end, last.shares)
        new_steps -= added_steps
    seconds = max(last.seconds, end - last.start)
    return (*result, replace(last, seconds=seconds, steps=last.steps + new_steps))


def divide_periods(
    periods: Sequence[LedgerPeriod], weights: BucketAmounts
) -> tuple[LedgerPeriod, ...]:
    """Divide each period's seconds among the buckets in proportion to ``weights``."""
    # The ledger keeps no seconds for the other buckets, so a job could make its time free there.
    timed = {bucket: weight for bucket, weight in weights.items() if bucket in TIMED_BUCKETS}
    timed = timed or {Bucket.UNMEASURED: 1.0}
    whole = sum(timed.values())
    return tuple(
        replace(period, buckets=scale_buckets(timed, period.seconds / whole)) for period in periods
    )


def write_off_steps(period: LedgerPeriod, steps: float) -> LedgerPeriod:
    """Book the period's last ``steps`` as lost, because the job has failed.

    Their share of the time spent on steps moves to the bucket REPEATED_STEPS. If ``steps`` is at
    least the period's own count, all of that time moves.
    """
    share = 1.0 if steps >= period.steps else steps / period.steps
    lost = scale_buckets({bucket: period.buckets.get(bucket, 0.0) for bucket in STEPPING}, share)
    buckets = add_buckets(
        subtract_buckets(period.buckets, lost), {Bucket.REPEATED_STEPS: sum(lost.values())}
    )
    return replace(period, buckets=buckets, steps=period.steps * (1 - share))


WARN_AT = 0.8  # of the limit


@dataclass(frozen=True)
class CostLimit:
    """The spending limit of a job or project.

    ``amount``: in the server's currency. ``month``: the start of the month that the flags are
    about; None for a job's limit.
    """

    amount: float
    month: float | None = None
    warned: bool = False
    reached: bool = False
    unpriced: bool = False  # KeepStep has said that a price is missing

    def __post_init__(self) -> None:
        object.__setattr__(self, "amount", float(self.amount))  # the store compares limits as text

    def in_month(self, now: float) -> CostLimit:
        """Return a monthly limit as it stands at ``now`` (Unix seconds). Months are in UTC."""
        month = (
            datetime.fromtimestamp(now, UTC)
            .replace(day=1, hour=0, minute=0, second=0, microsecond=0)
            .timestamp()
        )
        if self.month == month:
            return self
        return CostLimit(self.amount, month)  # a new month clears the flags


@dataclass(frozen=True)
class CurrentSpending:
    """What the owner of a cost limit has spent and is spending.

    ``stopping``: what the running jobs will spend until they have paused. ``missing``: prices that
    their nodes lack.
    """

    spent: float
    hourly: float = 0.0
    stopping: float = 0.0
    missing: frozenset[str] = frozenset()


def evaluate_limit(limit: CostLimit, spending: CurrentSpending) -> CostLimit:
    """Return the limit with the flags that this spending sets. A flag that is set stays set."""
    # Jobs cost money until they have paused, so count that amount (``stopping``) in advance.
    spent_when_paused = spending.spent + spending.stopping
    return replace(
        limit,
        warned=limit.warned or spent_when_paused >= WARN_AT * limit.amount,
        reached=limit.reached or spent_when_paused >= limit.amount,
        unpriced=limit.unpriced or bool(spending.missing),
    )
