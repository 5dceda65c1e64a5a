"""Answers what jobs cost.

Prices are applied when reading, so a corrected price also corrects the past.

The ledger records how long each job has held which hardware (its "shares"), by bucket: a use of
time, such as training or recovery. A cost limit's "owner" is the job or project that has it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import lru_cache, partial

from keepstep import schemas
from orchestrator.accounts.model.permissions import Permission
from orchestrator.accounts.model.projects import Project
from orchestrator.accounts.principal import Principal, ScopedService
from orchestrator.clock import WallClock
from orchestrator.costs.model.cost_limits import CostLimit
from orchestrator.costs.model.periods import HOUR, HardwareShare, WaitTimes
from orchestrator.costs.rules.advice import advise_on_speed, advise_on_waste
from orchestrator.costs.rules.booking import waits_until
from orchestrator.costs.rules.idle_gpus import GpuSeconds, sum_idle_time
from orchestrator.costs.rules.incident_costs import share_failures
from orchestrator.costs.rules.prices import HourlyRate, Price, compute_rate
from orchestrator.costs.rules.totals import (
    FAILURES,
    LedgerEntry,
    LedgerQuery,
    LedgerTotals,
    WasteFinding,
    sum_entries,
)
from orchestrator.jobs.model.entities import Attempt, Job
from orchestrator.jobs.rules.insights.bottleneck import (
    BottleneckKind,
    BottleneckVerdict,
    find_bottleneck,
)
from orchestrator.jobs.spec.errors import FieldError, InvalidSpecError
from orchestrator.jobs.store.sql_store import SqlStore

SLOW_SUM_S = 0.1  # a sum over all jobs that takes longer is reused
OVERALL_REUSE_S = 300.0
# The kind of waste that each bottleneck causes.
WASTE_BY_BOTTLENECK = {
    BottleneckKind.DATA: "data_wait",
    BottleneckKind.COMMUNICATION: "communication",
    BottleneckKind.SLOW_RANK: "communication",
    BottleneckKind.CHECKPOINT: "checkpoint",
}


@dataclass(frozen=True)
class JobLedger:
    """Where one job's time and money went, in total and by attempt."""

    job: Job
    totals: LedgerTotals
    attempts: list[tuple[Attempt, LedgerTotals]]  # without their nodes and ranks
    waits: WaitTimes
    verdict: BottleneckVerdict
    newest: Attempt | None

    @property
    def explained(self) -> bool:
        """Whether the bottleneck of the steps explains the largest waste, or none is notable."""
        waste = self.totals.largest_waste
        return waste is None or waste.kind == WASTE_BY_BOTTLENECK.get(self.verdict.kind)

    @property
    def largest_waste(self) -> WasteFinding | None:
        """The job's largest kind of wasted time, with advice. None if no waste is notable.

        ``verdict`` names the bottleneck of the steps. If that bottleneck causes this kind of waste
        (``explained``), the verdict's advice is more specific, and replaces the general one.
        """
        waste = self.totals.largest_waste
        if waste is None:
            return None
        if self.explained:
            return replace(waste, next_step=self.verdict.next_step)
        return advise_on_waste(waste, self.job, self.totals)


@dataclass(frozen=True)
class UsageSubtotal:
    """The totals of one group in a usage report.

    ``key``: a job id, a date or a label's value; None for jobs without the label. ``name``: only
    for jobs.
    """

    key: str | None
    name: str | None
    totals: LedgerTotals


class CostService(ScopedService):
    """Sums what jobs cost.

    Every method raises Unavailable if the database does not respond.
    """

    def __init__(
        self, store: SqlStore, clock: WallClock, prices: Sequence[Price] = (), currency: str = "USD"
    ) -> None:
        self._store = store
        self._clock = clock
        self.currency = currency if prices else None
        self._price_change_times = sorted({price.valid_from.timestamp() for price in prices})
        self._rate = lru_cache(maxsize=1000)(partial(compute_rate, prices))
        # By principal: until when their sum over all jobs is reused, and that sum.
        self._overall_cache: dict[Principal, tuple[float, LedgerTotals]] = {}

    def ledger(self, job: Job) -> JobLedger:
        """Return where the time and money of a job went, and what limits its speed."""
        entries = self._read_entries(LedgerQuery("attempt", job_ids=[job.id]))
        attempts = self._store.attempts(job.id, brief=True)
        entries_by_attempt = _group_by_key(entries)
        newest = self._store.attempt(job.id, attempts[-1].number) if attempts else None
        waits = waits_until(job, newest, self._clock.now())
        # The verdict needs step times, which the newest attempt may lack.
        timed_attempt = newest
        if newest is not None and not any(rank.recent_times for rank in newest.ranks):
            timed_attempt = self._store.last_timed_attempt(job.id) or newest
        totals = sum_entries(entries, self.rate)
        verdict = advise_on_speed(find_bottleneck(timed_attempt, job.spec), job, totals)
        attempt_totals = [
            (attempt, sum_entries(entries_by_attempt[attempt.number], self.rate))
            for attempt in attempts
        ]
        return JobLedger(job, totals, attempt_totals, waits, verdict, newest)

    def sum_by_job(self, job_ids: Collection[str]) -> dict[str, LedgerTotals]:
        """Return the totals of several jobs."""
        groups = _group_by_key(self._read_entries(LedgerQuery("job", job_ids=job_ids)))
        return {job_id: sum_entries(groups[job_id], self.rate) for job_id in job_ids}

    def require_prices(self) -> None:
        """Raise InvalidSpecError if there are no prices, so no cost limit could be reached."""
        if self.currency is None:
            raise InvalidSpecError(
                FieldError(
                    "max_cost",
                    "needs prices, but this server has none; an operator must set `prices`",
                )
            )

    def sum(self, query: LedgerQuery) -> LedgerTotals:
        return sum_entries(self._read_entries(query), self.rate)

    def count_recent_failures(self) -> tuple[int, float]:
        """Return the cluster's failures of the last 30 days, and the node hours of its jobs."""
        now = self._clock.now()
        return self._store.ledger.failures(now - 30 * 24 * HOUR, now)

    def rate(self, share: HardwareShare, at: float) -> HourlyRate:
        """Return the price of an hour at ``at`` (Unix seconds)."""
        # Ask for the time at which the prices last changed, so that the cache has few keys.
        changes_before = bisect_right(self._price_change_times, at)
        valid_since = [float("-inf"), *self._price_change_times][changes_before]
        return self._rate(share, valid_since)

    def price_incidents(self, job_id: str) -> dict[tuple[int, int, int], float]:
        """Return what each incident of a job has cost, by its key. Empty without prices."""
        totals = self.sum(LedgerQuery(job_ids=[job_id]))
        cost = totals.cost(FAILURES)
        if cost is None:
            return {}
        incidents = self._store.brief_incidents(job_id)
        lost_s = sum(totals.seconds.get(bucket, 0.0) for bucket in FAILURES)
        shares = share_failures(incidents, self._store.attempts(job_id, brief=True), lost_s)
        return {
            incident.key: cost * share for incident, share in zip(incidents, shares, strict=True)
        }

    def usage(
        self, group_by: str, since: float | None = None, until: float | None = None
    ) -> tuple[list[UsageSubtotal], LedgerTotals]:
        """Return the usage of each group, such as each job or day, and the sum of all.

        Deleted jobs count too. Days come in order, other groups with the most expensive first.
        """
        entries = self._read_entries(LedgerQuery(group_by, since, until))
        groups = [
            UsageSubtotal(
                _format_key(key),
                name=parts[0].name if group_by == "job" else None,
                totals=sum_entries(parts, self.rate),
            )
            for key, parts in _group_by_key(entries).items()
        ]
        groups.sort(key=lambda group: group.key or "")
        if group_by != "day":
            groups.sort(key=_rank_by_expense)
        return groups, sum_entries(entries, self.rate)

    def idle(
        self, since: float | None = None, until: float | None = None
    ) -> schemas.IdleReport | None:
        """Return the GPU time that no job held.

        None unless the principal may view all projects, because it reveals their usage.
        """
        if not self.principal.may(Permission.MONITOR):
            return None
        now = self._clock.now()
        start = (self._store.capacity.first_record() or now) if since is None else since
        end = now if until is None else min(until, now)
        days = defaultdict[str, list[tuple[GpuSeconds, HourlyRate]]](list)
        for at, labels, seconds in self._store.capacity.sums(start, end, self._price_change_times):
            one_gpu = HardwareShare(gpus=1, cpus=0, labels=labels)
            days[_format_key(at) or ""].append((seconds, self.rate(one_gpu, at)))
        total = sum_idle_time([pair for pairs in days.values() for pair in pairs])
        return {
            **total,
            "unknown_seconds": max(0.0, end - start - total["recorded_seconds"]),
            "days": [{**sum_idle_time(pairs), "day": day} for day, pairs in days.items()],
        }

    def overall(self) -> LedgerTotals:
        """Return the sum over all jobs. With a long history, it may be ``OVERALL_REUSE_S`` old."""
        began = self._clock.now()
        valid_until, totals = self._overall_cache.get(self.principal, (0.0, LedgerTotals()))
        if began >= valid_until:
            totals = self.sum(LedgerQuery())
            was_slow = self._clock.now() - began > SLOW_SUM_S
            valid_until = began + OVERALL_REUSE_S if was_slow else 0.0
            self._overall_cache[self.principal] = (valid_until, totals)
        return totals

    def _read_entries(self, query: LedgerQuery) -> list[LedgerEntry]:
        """Return the selected ledger entries that the principal may view."""
        visible = self.principal.list_permitted_projects(Permission.VIEW)
        projects = (
            query.projects if visible is None else visible.intersection(query.projects or visible)
        )
        return self._store.ledger.entries(
            replace(query, projects=projects), self._price_change_times
        )


def build_limit_query(owner: Job | Project, limit: CostLimit) -> LedgerQuery:
    """Return the periods that count toward a limit."""
    if isinstance(owner, Project):
        return LedgerQuery(since=limit.month, projects=[owner.name])
    return LedgerQuery(job_ids=[owner.id])


def _group_by_key(entries: list[LedgerEntry]) -> defaultdict[str | float | None, list[LedgerEntry]]:
    groups: defaultdict[str | float | None, list[LedgerEntry]] = defaultdict(list)
    for entry in entries:
        groups[entry.key].append(entry)
    return groups


def _rank_by_expense(group: UsageSubtotal) -> list[float]:
    """Return a sort key that puts the highest cost first, then the most GPU and CPU hours."""
    totals = group.totals
    return [
        -sum(amounts.values()) for amounts in (totals.costs, totals.gpu_hours, totals.cpu_hours)
    ]


def _format_key(key: str | float | None) -> str | None:
    """Return a group's key as text. A number is a Unix time, and becomes its date in UTC."""
    if key is None or isinstance(key, str):
        return key
    return f"{datetime.fromtimestamp(key, UTC):%Y-%m-%d}"
