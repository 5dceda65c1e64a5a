"""Cuts the time that an attempt held its nodes into periods, and spreads its buckets over them.

PURE.

Invariants
- Periods follow each other without gaps, and the buckets of each add up to its length.
- A period has one set of nodes and lies within one UTC hour. So it has one price and belongs to one
  day.
- A closed period never changes. Later corrections go into the open ones. The one exception is
  ``write_off_steps``, when a job fails.

A bucket is a use of time, such as new steps or recovery. Settled seconds are those whose bucket is
certain. The bucket of later seconds is only a guess. A period's ``shares`` are its hardware.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from workers.contract.timesheet import Bucket, Timesheet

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

    ``start``: the attempt's creation time plus all earlier periods, in Unix seconds. ``steps``: new
    steps.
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

    def following(self, shares: tuple[HardwareShare, ...]) -> LedgerPeriod:
        """Return the next period, which is still empty and holds the hardware ``shares``."""
        return LedgerPeriod(self.number + 1, self.end, shares)


@dataclass(frozen=True)
class AttemptMeter:
    """The server's running total of an attempt's time.

    That time has three parts, in this order. ``lead_in`` is the time before the timesheet began.
    ``sheet`` is the timesheet that the job's coordinator reports, with settled seconds and then
    pending ones, whose bucket is a guess. ``unreported_s`` is the time watched since that report.
    """

    read_at: float  # on the server's clock
    open: tuple[LedgerPeriod, ...]  # never empty
    closed: BucketAmounts = field(default_factory=dict)  # the sum of all closed periods
    lead_in: BucketAmounts = field(default_factory=dict)
    sheet: Timesheet | None = None
    unreported_s: float = 0.0
    steps: int = 0  # the timesheet's count up to which steps are in periods
    watched_s: float = 0.0  # of the GroupView at ``read_at``
    gone: tuple[int, ...] = ()  # indexes of the attempt's nodes that are lost or have left it
    # By index: the nodes that it pays for, but that do not train.
    extra: dict[int, Bucket] = field(default_factory=dict)
    idle_gpus: dict[str, int] = field(default_factory=dict)  # how many are idle now, by node id
    had_idle_gpus: bool = False
    observed_s: float = 0.0  # how long servers have seen the group exist, in total
    was_overruled: bool = False  # a timesheet has contradicted the server's clock

    @property
    def held_s(self) -> float:
        """How long the attempt has held its nodes, as far as that is booked."""
        timesheet = self.sheet or Timesheet()
        return (
            sum(self.lead_in.values())
            + sum(timesheet.settled.values())
            + timesheet.pending_s
            + self.unreported_s
        )


@dataclass(frozen=True)
class WaitTimes:
    """Seconds in which a job held no nodes."""

    queued_s: float = 0.0
    suspended_s: float = 0.0
    awaited_s: float = 0.0  # until the jobs in its ``after`` had ended

    @property
    def total_s(self) -> float:
        return self.queued_s + self.suspended_s + self.awaited_s


def add_buckets(*parts: Mapping[Bucket, float]) -> BucketAmounts:
    """Add up the amounts of each bucket. Amounts that are not positive are ignored."""
    total: BucketAmounts = {}
    for part in parts:
        for bucket, amount in part.items():
            if amount > 0:
                total[bucket] = total.get(bucket, 0.0) + amount
    return total


def subtract_buckets(whole: BucketAmounts, part: BucketAmounts) -> BucketAmounts:
    """Subtract ``part``, but not below zero."""
    return {
        bucket: left
        for bucket, amount in whole.items()
        if (left := amount - part.get(bucket, 0.0)) > 0
    }


def scale_buckets(buckets: BucketAmounts, factor: float) -> BucketAmounts:
    return {bucket: amount * factor for bucket, amount in buckets.items()}


def stretch_periods(
    periods: Sequence[LedgerPeriod], end: float, new_steps: int
) -> list[LedgerPeriod]:
    """Lengthen or shorten ``periods`` so that they reach ``end`` (Unix seconds).

    A new period begins at each full hour. ``new_steps`` are spread over the added time.
    """
    # Drop the periods that begin after the end, but keep their steps. The first period stays in any
    # case, so that there is one to hold those steps.
    result = [period for period in periods if period.start <= end + TINY_S] or [periods[0]]
    dropped = periods[len(result) :]
    steps_left = new_steps + sum(period.steps for period in dropped)
    # Extend the last period hour by hour. Each part gets its share of the steps that are left.
    last = result.pop()
    while (hour_end := _next_full_hour(last.start)) < end - TINY_S:
        added_steps = steps_left * (hour_end - last.end) / (end - last.end)
        result.append(replace(last, seconds=hour_end - last.start, steps=last.steps + added_steps))
        last = LedgerPeriod(last.number + 1, hour_end, last.shares)
        steps_left = steps_left - added_steps
    result.append(replace(last, seconds=max(0.0, end - last.start), steps=last.steps + steps_left))
    return result


def _next_full_hour(at: float) -> float:
    """Return the end of the UTC hour that contains ``at``, allowing for rounding errors."""
    return ((at + TINY_S) // HOUR + 1) * HOUR


def fill_periods(
    periods: Sequence[LedgerPeriod],
    settled: BucketAmounts,
    settled_until: float,
    guesses: Sequence[tuple[Bucket, float]],
) -> list[LedgerPeriod]:
    """Return the periods with their time divided into buckets.

    ``settled``: the seconds by bucket for the time up to ``settled_until``. ``guesses``: the
    (bucket, seconds) that follow, in order. Each period keeps the seconds that it already has, as
    far as they are settled. New seconds are spread evenly.
    """
    # A period's capacity is its length up to ``settled_until``. First let each period keep the
    # seconds that it has, as far as ``settled`` and its capacity cover them.
    capacities = [
        overlap_s(period.start, period.end, period.start, settled_until) for period in periods
    ]
    unassigned = settled
    kept_by_period = []
    for period, capacity_s in zip(periods, capacities, strict=True):
        kept = {
            bucket: min(amount, unassigned.get(bucket, 0.0))
            for bucket, amount in period.buckets.items()
        }
        kept_s = sum(kept.values())
        if kept_s > capacity_s:
            kept = scale_buckets(kept, capacity_s / kept_s)
        kept_by_period.append(kept)
        unassigned = subtract_buckets(unassigned, kept)
    # Fill the remaining capacity with the unassigned seconds, and the time after it with guesses.
    unassigned_s = sum(unassigned.values())
    result = []
    for period, capacity_s, kept in zip(periods, capacities, kept_by_period, strict=True):
        parts = [kept]
        if unassigned_s:
            unfilled_s = capacity_s - sum(kept.values())
            parts.append(scale_buckets(unassigned, unfilled_s / unassigned_s))
        at = settled_until
        for bucket, seconds in guesses:
            parts.append({bucket: overlap_s(period.start, period.end, at, at + seconds)})
            at += seconds
        result.append(replace(period, buckets=add_buckets(*parts)))
    return result


def split_work(
    period: LedgerPeriod, seconds: float, shares: tuple[HardwareShare, ...]
) -> list[LedgerPeriod]:
    """End a period early, and return it with the next one, which holds the hardware ``shares``.

    This dates a change of hardware back: we notice that a GPU is idle only after it has had no work
    for ``seconds``. So the next period takes over up to ``seconds`` of the time spent on steps or
    on unmeasured work, with that time's share of the steps.
    """
    work = {
        bucket: amount
        for bucket, amount in period.buckets.items()
        if bucket in (*STEPPING, Bucket.UNMEASURED)
    }
    work_s = sum(work.values())
    seconds = min(seconds, work_s, period.seconds)
    if not seconds:
        return [period, period.following(shares)]
    moved = scale_buckets(work, seconds / work_s)
    steps = period.steps * seconds / work_s
    first = replace(
        period,
        seconds=period.seconds - seconds,
        buckets=subtract_buckets(period.buckets, moved),
        steps=period.steps - steps,
    )
    return [first, replace(first.following(shares), seconds=seconds, buckets=moved, steps=steps)]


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


def overlap_s(start: float, end: float, other_start: float, other_end: float) -> float:
    return max(0.0, min(end, other_end) - max(start, other_start))
