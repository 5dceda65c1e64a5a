"""Compares what jobs and projects have spent with their limits, before each plan.

A limit's "owner" is the job or project that has it. This pass only marks a limit as reached.
The rules in ``jobs.rules.lifecycle.stopping`` then suspend the jobs.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from keepstep.protocol.reasons import EventReason, Reason
from orchestrator.accounts.model.projects import Project
from orchestrator.costs.model.cost_limits import CostLimit, CurrentSpending, evaluate_limit
from orchestrator.costs.model.periods import HOUR
from orchestrator.costs.rules.booking import BILLED_STATES, unbooked_s
from orchestrator.costs.rules.cost_alerts import list_cost_alerts
from orchestrator.costs.rules.idle_gpus import measure_gpus
from orchestrator.costs.rules.totals import LedgerQuery
from orchestrator.costs.service.costs import CostService, build_limit_query
from orchestrator.costs.store.cost_limits import OwnerT
from orchestrator.event_log import log_events
from orchestrator.jobs.model.entities import Attempt, ClusterView, Job, JobEvent
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.notifications.rules.messages import NoticeEvent, Notification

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

        def check_limit(key: str, owner: OwnerT) -> OwnerT:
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

    def _update_limit(
        self, owner: OwnerT, limit: CostLimit, spending: CurrentSpending, fence: int, now: float
    ) -> OwnerT:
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
