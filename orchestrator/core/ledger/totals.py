"""Sums booked time, derives cost and goodput, and names the largest waste. PURE."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from orchestrator.core.ledger.periods import HOUR, Buckets, Share
from orchestrator.core.ledger.prices import Rate
from workers.contract.timesheet import Bucket

MEASURED = tuple(bucket for bucket in Bucket if bucket is not Bucket.UNMEASURED)
FAILURES = (Bucket.RECOVERY, Bucket.REPEATED_STEPS)
NOTABLE = 0.05  # smaller shares get no advice
# Kind of waste -> its buckets, what people call it, and the remedy.
WASTES: dict[str, tuple[tuple[Bucket, ...], str, str]] = {
    "recovery": ((Bucket.RECOVERY,), "Recovering from failures", "Fix the most frequent cause in `keepstep incidents JOB`."),
    "repeated_steps": (
        (Bucket.REPEATED_STEPS,),
        "Repeating lost steps",
        "Save more often: lower checkpoint.every_seconds, or your script's own interval.",
    ),
    "preparing": ((Bucket.PREPARING,), "Preparing the nodes", "Keep the runtime the same between jobs, or set runtime.inherit."),
    "startup": (
        (Bucket.STARTUP, Bucket.FIRST_STEP, Bucket.ENDING),
        "Starting, first steps and ending",
        "Run fewer, longer jobs, or shorten the setup.",
    ),
    "data_wait": ((Bucket.DATA_WAIT,), "Waiting for data", "Use more data loader workers, or move the data to local disks."),
    "communication": ((Bucket.COMMUNICATION,), "Waiting for other ranks", "Use larger batches, fewer nodes or a faster network."),
    "checkpoint": ((Bucket.CHECKPOINT,), "Saving state", "Save less often: raise checkpoint.snapshot_every_steps."),
    "between_steps": ((Bucket.BETWEEN_STEPS,), "Work between steps", "Evaluate less often, or in a smaller job of its own."),
    "moving": ((Bucket.MOVING,), "Moving to other nodes", "Drain nodes less often, or several at once."),
    "unmeasured": ((Bucket.UNMEASURED,), "Unknown. Unmeasured work", "Call `run.step()` in the script to see where this time goes."),
}


@dataclass(frozen=True)
class Selection:
    """Which periods to sum. ``group_by``: job (a set counts as one), member, attempt, period, day, project, user, label:NAME, or None for
    one sum. Times are Unix seconds."""

    group_by: str | None = None
    since: float | None = None
    until: float | None = None
    job_ids: Collection[str] | None = None
    projects: Collection[str] | None = None
    set_ids: Collection[str] | None = None


@dataclass(frozen=True)
class Entry:
    """The sum of periods with the same group, nodes and prices. ``start``: of the first. ``name``: of one of their jobs."""

    key: str | float | None
    name: str
    start: float
    shares: tuple[Share, ...]
    buckets: Buckets
    steps: float


@dataclass(frozen=True)
class Waste:
    kind: str
    message: str
    next_step: str


@dataclass
class Totals:
    """Amounts by bucket. ``costs`` is empty if nothing has a price."""

    seconds: Buckets = field(default_factory=dict)
    gpu_hours: Buckets = field(default_factory=dict)
    cpu_hours: Buckets = field(default_factory=dict)
    costs: Buckets = field(default_factory=dict)
    steps: float = 0.0
    missing_prices: frozenset[str] = frozenset()

    @property
    def held_s(self) -> float:
        return sum(self.seconds.values())

    def cost(self, buckets: Iterable[Bucket] = Bucket) -> float | None:
        """Return the cost of ``buckets``; None if all prices are missing."""
        return None if self.missing_prices and not self.costs else _part(self.costs, buckets)

    @property
    def cost_per_1000_steps(self) -> float | None:
        cost = self.cost()
        return 1000 * cost / self.steps if cost is not None and round(self.steps) else None

    def goodput(self, queued_s: float = 0.0) -> float | None:
        """Return the productive share of the measured time, weighted by size; None without steps. With ``queued_s``, this is the ETTR."""
        measured_s = self.held_s - self.seconds.get(Bucket.UNMEASURED, 0.0)
        stepped = self.steps > 0 or Bucket.REPEATED_STEPS in self.seconds
        if not stepped or measured_s <= 0:
            return None
        for amounts in (self.gpu_hours, self.cpu_hours, self.seconds):
            if productive := amounts.get(Bucket.PRODUCTIVE):
                return productive / _part(amounts, MEASURED) * (measured_s / (measured_s + queued_s))
        return 0.0

    @property
    def largest_waste(self) -> Waste | None:
        """Judged by money if all prices are known, else by GPU or CPU hours. None if no waste is notable."""
        measures = {"cost": {} if self.missing_prices else self.costs, "GPU hours": self.gpu_hours, "CPU hours": self.cpu_hours}
        for unit, amounts in measures.items():
            if (whole := sum(amounts.values())) > 0:
                share, kind = max((_part(amounts, buckets) / whole, kind) for kind, (buckets, _, _) in WASTES.items())
                _, name, remedy = WASTES[kind]
                return Waste(kind, f"{name} took {100 * share:.0f} % of the {unit}.", remedy) if share >= NOTABLE else None
        return None


def total(priced: Iterable[tuple[Entry, Rate]]) -> Totals:
    result = Totals()
    for entry, rate in priced:
        gpus, cpus = sum(share.gpus for share in entry.shares), sum(share.cpus for share in entry.shares)
        for amounts, hourly in ((result.seconds, HOUR), (result.gpu_hours, gpus), (result.cpu_hours, cpus), (result.costs, rate.hourly)):
            if hourly is not None:
                for bucket, seconds in entry.buckets.items():
                    amounts[bucket] = amounts.get(bucket, 0.0) + seconds * hourly / HOUR
        result.steps += entry.steps
        result.missing_prices |= rate.missing
    return result


def _part(amounts: Buckets, buckets: Iterable[Bucket]) -> float:
    return sum(amounts.get(bucket, 0.0) for bucket in buckets)
