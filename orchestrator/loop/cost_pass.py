"""Compares what jobs, sets and projects have spent with their limits, before each plan.

A "set" is a sweep or a study, and a limit's "owner" is the job, set or project that has it. This
pass only marks a limit as reached. The rules in ``core.model.holds`` then suspend the jobs.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from keepstep.protocol.reasons import EventReason, Reason
from orchestrator.adapters.db.repositories.cost_limits import OwnerT, SqlCostLimits
from orchestrator.core.ledger.booking import BILLED_STATES, unbooked_s
from orchestrator.core.ledger.cost_alerts import list_cost_alerts
from orchestrator.core.ledger.totals import LedgerQuery
from orchestrator.core.model.cost_limits import CostLimit, CurrentSpending, evaluate_limit
from orchestrator.core.model.entities import Attempt, ClusterView, Job, JobEvent
from orchestrator.core.model.holds import PAUSE_WITHIN_S
from orchestrator.core.model.periods import HOUR
from orchestrator.core.model.projects import Project
from orchestrator.core.notifications.messages import NoticeEvent, Notification
from orchestrator.services.event_log import log_events
from orchestrator.services.jobs.results.costs import CostService, build_limit_query

PAUSE_DELAY_S = 2.0  # besides one step, from the pass before the limit until the ranks have paused
# Near the limit, a sum that took longer than FAST_SUM_S is reused for REUSE_FACTOR times that long.
FAST_SUM_S = 0.005
REUSE_FACTOR = 50
# How long a sum is reused at most while the limit is far away, and while nothing runs.
FAR_REUSE_S = 30.0
IDLE_REUSE_S = 600.0
_NOTICE_BY_REASON: dict[str, str] = {EventReason.COST_UNKNOWN: NoticeEvent.COST_WARNING}


class _CachedSpending(NamedTuple):
    """A sum from the ledger, which later passes extrapolate instead of querying it again."""

    spent: float
    at: float
    valid_until: float
    attempts: frozenset[tuple[str, int]]  # job id and number of each attempt that held nodes


class CostPass:
    """Compares what jobs, sets and projects have spent with their limits."""

    def __init__(self, store: SqlCostLimits, costs: CostService) -> None:
        self._store = store
        self._costs = costs
        self._cached_spending: dict[tuple[str, CostLimit], _CachedSpending] = {}

    def run(self, cluster: ClusterView, fence: int, now: float) -> ClusterView:
        """Check each limit, save those that change, and return ``cluster`` with the new limits.

        ``fence`` is the number of this server's lease. Saving raises LeaseLost if another server
        has taken over. Raises Unavailable too.
        """
        projects = cluster.scheduler_config.projects
        previous_spending = self._cached_spending
        self._cached_spending = {}  # keeps only the entries that this pass uses
        if not any(
            owner.cost_limit
            for owners in (cluster.jobs, cluster.experiments.values(), projects.values())
            for owner in owners
        ):
            return cluster
        # The attempts that hold nodes, by job, set and project.
        running_attempts: defaultdict[str, list[Attempt]] = defaultdict(list)
        for job in cluster.jobs:
            attempt = cluster.attempts.get(job.id)
            if attempt is not None and attempt.state in BILLED_STATES:
                for key in (job.id, job.member_of, f"project {job.project}"):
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
            experiments={key: check_limit(key, one) for key, one in cluster.experiments.items()},
            scheduler_config=replace(
                cluster.scheduler_config,
                projects={
                    name: check_limit(f"project {name}", one) for name, one in projects.items()
                },
            ),
        )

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
        there yet. The sum takes a query. So while the same attempts run, we extrapolate the
        ``cached`` result of an earlier pass at their hourly price.
        """
        # An attempt's newest ledger period describes the hardware that it holds now.
        rates = [
            (attempt, self._costs.rate(attempt.meter.open[-1].shares, now))
            for attempt in running
            if attempt.meter
        ]
        hourly = sum(rate.hourly or 0.0 for _, rate in rates)
        attempts = frozenset((attempt.job_id, attempt.number) for attempt in running)
        if cached and cached.at <= now < cached.valid_until and cached.attempts == attempts:
            spent = cached.spent + hourly * (now - cached.at) / HOUR
            valid_until = cached.valid_until
        else:
            began = time.perf_counter()
            booked = self._costs.sum(query).cost() or 0.0
            spent = booked + sum(
                (rate.hourly or 0.0) * unbooked_s(attempt, now) / HOUR for attempt, rate in rates
            )
            took_s = time.perf_counter() - began
            # While the limit is far, later passes reuse this sum for FAR_REUSE_S. It counts as far
            # if the owner would stay below it even after twice that time.
            is_limit_far = spent + hourly * 2 * FAR_REUSE_S / HOUR < limit.amount
            valid_until = now + _choose_reuse_s(bool(running), is_limit_far, took_s)
        self._cached_spending[owner_key, limit] = _CachedSpending(spent, now, valid_until, attempts)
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
        # A set is a Job too, so any other owner is a project.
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
        saved = self._store.save(owner, new_limit, events, notifications, fence)
        if saved is None:
            return owner  # someone has just changed the limit
        log_events(*events)
        return saved


def _choose_reuse_s(is_running: bool, is_limit_far: bool, sum_took_s: float) -> float:
    """Return for how long later passes may extrapolate a sum from the ledger.

    Near the limit, each pass sums again, unless the query is slow enough to hold up the loop.
    """
    if not is_running:
        return IDLE_REUSE_S
    if is_limit_far:
        return FAR_REUSE_S
    return REUSE_FACTOR * sum_took_s if sum_took_s > FAST_SUM_S else 0.0


def _estimate_pause_s(attempt: Attempt) -> float:
    """Return how long an attempt keeps running after KeepStep decides to suspend it."""
    slowest_step_s = max((rank.step_seconds or 0.0 for rank in attempt.ranks), default=0.0)
    # A rank can claim any step time, and must not use up the limit of its project with that.
    return PAUSE_DELAY_S + min(PAUSE_WITHIN_S, slowest_step_s)
