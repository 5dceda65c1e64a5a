"""Compares what jobs, sets and projects have spent with their limits, before each plan.

``holds`` then suspends the jobs.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from keepstep.reasons import EventReason, Reason
from orchestrator.adapters.db.repositories.cost_limits import OwnerT, SqlCostLimits
from orchestrator.core.ledger.booking import HOLDING, unposted_s
from orchestrator.core.ledger.cost_alerts import list_cost_alerts
from orchestrator.core.ledger.totals import LedgerQuery
from orchestrator.core.model.cost_limits import CostLimit, CurrentSpending, evaluate_limit
from orchestrator.core.model.entities import Attempt, ClusterView, Job, JobEvent
from orchestrator.core.model.holds import PAUSE_WITHIN_S
from orchestrator.core.model.periods import HOUR
from orchestrator.core.model.projects import Project
from orchestrator.core.notifications.messages import NoticeEvent, Notification
from orchestrator.services.event_log import log_events
from orchestrator.services.jobs.results.costs import CostService, select_limited

PAUSE_S = 2.0  # besides one step, from the pass before the limit until the ranks have paused
# A slower sum is carried forward for this many times its duration.
FAST_S = 0.005
REUSE = 50
# How long a sum is reused at most while the limit is far away, and while nothing runs.
RUNNING_S = 30.0
IDLE_S = 600.0
_EVENTS: dict[str, str] = {EventReason.COST_UNKNOWN: NoticeEvent.COST_WARNING}


class _CachedSpending(NamedTuple):
    spent: float
    at: float
    valid_until: float
    attempts: frozenset[tuple[str, int]]


class CostPass:
    """Compares what jobs, sets and projects have spent with their limits."""

    def __init__(self, store: SqlCostLimits, costs: CostService) -> None:
        self._store = store
        self._costs = costs
        self._sums: dict[tuple[str, CostLimit], _CachedSpending] = {}

    def run(self, world: ClusterView, fence: int, now: float) -> ClusterView:
        """Return the world with the limits as they stand now. Raises Unavailable, LeaseLost."""
        projects = world.rules.projects
        known = self._sums
        self._sums = {}
        if not any(
            owner.cost_limit
            for owners in (world.jobs, world.sets.values(), projects.values())
            for owner in owners
        ):
            return world
        live: defaultdict[str, list[Attempt]] = defaultdict(list)  # by job, set and project
        for job in world.jobs:
            attempt = world.attempts.get(job.id)
            if attempt is not None and attempt.state in HOLDING:
                for key in (job.id, job.member_of, f"project {job.project}"):
                    live[key].append(attempt)

        def checked(key: str, owner: OwnerT) -> OwnerT:
            limit = owner.cost_limit
            if limit is None or (
                isinstance(owner, Job) and owner.started_at is None and not live[key]
            ):
                return owner
            limit = limit.in_month(now) if isinstance(owner, Project) else limit
            if limit.reached:
                return owner
            spending = self._spending(
                key, select_limited(owner, limit), limit, live[key], known.get((key, limit)), now
            )
            return self._saved(owner, limit, spending, fence, now)

        return replace(
            world,
            jobs=tuple(checked(job.id, job) if job.cost_limit else job for job in world.jobs),
            sets={key: checked(key, one) for key, one in world.sets.items()},
            rules=replace(
                world.rules,
                projects={name: checked(f"project {name}", one) for name, one in projects.items()},
            ),
        )

    def _spending(
        self,
        key: str,
        selection: LedgerQuery,
        limit: CostLimit,
        live: Sequence[Attempt],
        old: _CachedSpending | None,
        now: float,
    ) -> CurrentSpending:
        rates = [
            (attempt, self._costs.rate(attempt.meter.open[-1].shares, now))
            for attempt in live
            if attempt.meter
        ]
        hourly = sum(rate.hourly or 0.0 for _, rate in rates)
        attempts = frozenset((one.job_id, one.number) for one in live)
        if old is not None and old.at <= now < old.valid_until and old.attempts == attempts:
            found = old._replace(spent=old.spent + hourly * (now - old.at) / HOUR, at=now)
        else:
            began = time.perf_counter()
            spent = (self._costs.sum(selection).cost() or 0.0) + sum(
                (r.hourly or 0.0) * unposted_s(a, now) / HOUR for a, r in rates
            )
            took_s = time.perf_counter() - began
            is_far = spent + hourly * 2 * RUNNING_S / HOUR < limit.amount
            reuse_s = (
                IDLE_S if not live else RUNNING_S if is_far else REUSE * took_s * (took_s > FAST_S)
            )
            found = _CachedSpending(spent, now, now + reuse_s, attempts)
        self._sums[key, limit] = found
        stopping = sum((rate.hourly or 0.0) * _pause_s(attempt) / HOUR for attempt, rate in rates)
        return CurrentSpending(
            found.spent, hourly, stopping, frozenset().union(*(rate.missing for _, rate in rates))
        )

    def _saved(
        self, owner: OwnerT, limit: CostLimit, spending: CurrentSpending, fence: int, now: float
    ) -> OwnerT:
        new = evaluate_limit(limit, spending)
        if new == limit:
            return owner
        said = [
            (str(reason), text)
            for reason, text in list_cost_alerts(owner, limit, new, spending, self._costs.currency)
        ]
        job_id, project = (
            (owner.id, owner.project) if isinstance(owner, Job) else (None, owner.name)
        )
        events = [
            JobEvent(job_id, now, reason, text)
            for reason, text in said
            if job_id and reason != Reason.COST_LIMIT_REACHED
        ]  # its state will say so
        notifications = [
            Notification(
                now, _EVENTS.get(reason, reason), f"{text}.", job_id=job_id, project=project
            )
            for reason, text in said
        ]
        saved = self._store.save(owner, new, events, notifications, fence)
        if saved is None:
            return owner  # someone has just changed the limit
        log_events(*events)
        return saved


def _pause_s(attempt: Attempt) -> float:
    """A rank can claim any step time, and must not use up the limit of its project with that."""
    return PAUSE_S + min(
        PAUSE_WITHIN_S, max((rank.step_seconds or 0.0 for rank in attempt.ranks), default=0.0)
    )
