"""Answers what jobs cost, and compares that with their limits before each plan.

Prices are applied when reading, so a corrected price also corrects the past. The ledger records how
long each job has held which hardware (its "shares"), by bucket: a use of time, such as training or
recovery.

A limit's "owner" is the job or project that has it. ``CostPass`` only marks a limit as reached. The
rules in ``jobs.rules.lifecycle.stopping`` then suspend the jobs.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import lru_cache, partial
from typing import NamedTuple

from keepstep import schemas
from keepstep.protocol.reasons import EventReason, Reason
from orchestrator.accounts.model import Permission, Project
from orchestrator.accounts.principal import Principal, ScopedService
from orchestrator.clock import WallClock
from orchestrator.costs.model import (
    HOUR,
    CostLimit,
    CurrentSpending,
    HardwareShare,
    WaitTimes,
    evaluate_limit,
)
from orchestrator.costs.rules.booking import (
    BILLED_STATES,
    GpuSeconds,
    measure_gpus,
    sum_idle_time,
    unbooked_s,
    waits_until,
)
from orchestrator.costs.rules.cost_alerts import list_cost_alerts
from orchestrator.costs.rules.prices import HourlyRate, Price, compute_rate
from orchestrator.costs.rules.totals import (
    FAILURES,
    LedgerEntry,
    LedgerQuery,
    LedgerTotals,
    WasteFinding,
    advise_on_speed,
    advise_on_waste,
    share_failures,
    sum_entries,
)
from orchestrator.event_log import log_events
from orchestrator.jobs.model.entities import Attempt, ClusterView, Job, JobEvent
from orchestrator.jobs.rules.insights.bottleneck import (
    BottleneckKind,
    BottleneckVerdict,
    find_bottleneck,
)
from orchestrator.jobs.spec.errors import FieldError, InvalidSpecError
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.notifications.rules import NoticeEvent, Notification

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


PAUSE_DELAY_S = 2.0  # besides one step, from the pass before the limit until the ranks have paused
LONGEST_STEP_S = 600.0  # a job reports its step time itself
# How long a sum from the ledger is extrapolated while jobs run, and while none does.
REUSE_S = 30.0
IDLE_REUSE_S = 600.0
COUNT_GPUS_S = 30.0  # between two counts of the idle GPUs
_NOTICE_BY_REASON: dict[str, str] = {EventReason.MISCONFIGURED: NoticeEvent.COST_WARNING}


class _CachedSpending(NamedTuple):
    """A sum from the ledger, which later passes extrapolate instead of querying it again."""

    spent: float
    at: float
    hourly: float


class CostPass:
    """Compares what jobs and projects have spent with their limits."""

    def __init__(self, store: SqlStore, costs: CostService) -> None:
        self._store = store
        self._costs = costs
        self._cached_spending: dict[tuple[str, CostLimit], _CachedSpending] = {}
        self._counted_at = 0.0

    def run(self, cluster: ClusterView, fence: int, now: float) -> ClusterView:
        """Check each limit, save those that change, and return ``cluster`` with the new limits.

        ``fence`` is the number of this server's lease. Saving raises LeaseLost if another server
        has taken over. Raises Unavailable too.
        """
        self._count_idle_gpus(cluster, now)
        projects = cluster.scheduler_config.projects
        previous_spending = self._cached_spending
        self._cached_spending = {}  # keeps only the entries that this pass uses
        if not any(
            owner.cost_limit for owners in (cluster.jobs, projects.values()) for owner in owners
        ):
            return cluster
        # The attempts that hold nodes, by job and project.
        running_attempts: defaultdict[str, list[Attempt]] = defaultdict(list)
        for job in cluster.jobs:
            attempt = cluster.attempts.get(job.id)
            if attempt is not None and attempt.state in BILLED_STATES:
                for key in (job.id, f"project {job.project}"):
                    running_attempts[key].append(attempt)

        def check_limit[Owner: (Job, Project)](key: str, owner: Owner) -> Owner:
            limit = owner.cost_limit
            if limit is None:
                return owner
            if isinstance(owner, Job) and owner.started_at is None and not running_attempts[key]:
                return owner  # it has not run yet
            if isinstance(owner, Project):
                # A project's limit starts over each month.
                limit = limit.in_month(now)
            if limit.reached:
                return owner
            spending = self._measure_spending(
                key,
                build_limit_query(owner, limit),
                limit,
                running_attempts[key],
                previous_spending.get((key, limit)),
                now,
            )
            return self._update_limit(owner, limit, spending, fence, now)

        return replace(
            cluster,
            jobs=tuple(check_limit(job.id, job) if job.cost_limit else job for job in cluster.jobs),
            scheduler_config=replace(
                cluster.scheduler_config,
                projects={
                    name: check_limit(f"project {name}", one) for name, one in projects.items()
                },
            ),
        )

    def _count_idle_gpus(self, cluster: ClusterView, now: float) -> None:
        """Record the GPUs that no job holds. Each count stands for the time since the last one."""
        passed_s = now - self._counted_at
        if cluster.nodes is None or 0 <= passed_s < COUNT_GPUS_S:
            return
        self._counted_at = now
        if 0 < passed_s < 2 * COUNT_GPUS_S:  # a longer gap is unknown time
            gpus = measure_gpus(cluster.nodes, cluster.attempts.values(), passed_s)
            self._store.capacity.add(now, gpus)

    def _measure_spending(
        self,
        owner_key: str,
        query: LedgerQuery,
        limit: CostLimit,
        running: Sequence[Attempt],
        cached: _CachedSpending | None,
        now: float,
    ) -> CurrentSpending:
        """Return what the owner of a limit has spent, and how fast it is spending.

        That is the sum in the ledger, plus the time of the ``running`` attempts that is not booked
        there yet. The sum takes a query. So while the price stays the same, we extrapolate the
        ``cached`` result of an earlier pass.
        """
        # An attempt's newest ledger period describes the hardware that it holds now.
        rates = [
            (attempt, self._costs.rate(share, now))
            for attempt in running
            if attempt.meter
            for share in attempt.meter.open[-1].shares
        ]
        hourly = sum(rate.hourly or 0.0 for _, rate in rates)
        reuse_s = REUSE_S if running else IDLE_REUSE_S
        if cached is None or cached.hourly != hourly or not 0 <= now - cached.at < reuse_s:
            unbooked = sum(
                (rate.hourly or 0.0) * unbooked_s(attempt, now) / HOUR for attempt, rate in rates
            )
            cached = _CachedSpending((self._costs.sum(query).cost() or 0.0) + unbooked, now, hourly)
        self._cached_spending[owner_key, limit] = cached
        spent = cached.spent + hourly * (now - cached.at) / HOUR
        # Jobs keep spending while they pause, so the limit must trigger earlier by this amount.
        cost_until_paused = sum(
            (rate.hourly or 0.0) * _estimate_pause_s(attempt) / HOUR for attempt, rate in rates
        )
        missing_prices = frozenset[str]().union(*(rate.missing for _, rate in rates))
        return CurrentSpending(spent, hourly, stopping=cost_until_paused, missing=missing_prices)

    def _update_limit[Owner: (Job, Project)](
        self, owner: Owner, limit: CostLimit, spending: CurrentSpending, fence: int, now: float
    ) -> Owner:
        """Save the flags that ``spending`` raises on a limit, such as "reached", with their alerts.

        Return the owner as it is stored afterward.
        """
        new_limit = evaluate_limit(limit, spending)
        if new_limit == limit:
            return owner
        alerts = [
            (str(reason), text)
            for reason, text in list_cost_alerts(
                owner, limit, new_limit, spending, self._costs.currency
            )
        ]
        job_id = owner.id if isinstance(owner, Job) else None
        project = owner.project if isinstance(owner, Job) else owner.name
        # A reached limit needs no event here, because the job's state will say so.
        events = [
            JobEvent(job_id, now, reason, text)
            for reason, text in alerts
            if job_id and reason != Reason.COST_LIMIT_REACHED
        ]
        notifications = [
            Notification(
                now,
                _NOTICE_BY_REASON.get(reason, reason),
                f"{text}.",
                job_id=job_id,
                project=project,
                user=owner.user if isinstance(owner, Job) else None,
            )
            for reason, text in alerts
        ]
        saved = self._store.limits.save(owner, new_limit, events, notifications, fence)
        if saved is None:
            return owner  # someone has just changed the limit
        log_events(*events)
        return saved


def _estimate_pause_s(attempt: Attempt) -> float:
    """Return how long an attempt keeps running after KeepStep decides to suspend it."""
    slowest_step_s = max((rank.step_seconds or 0.0 for rank in attempt.ranks), default=0.0)
    # A rank can claim any step time, and must not use up the limit of its project with that.
    return PAUSE_DELAY_S + min(LONGEST_STEP_S, slowest_step_s)
