"""Estimates what a job will cost, and where a cost limit will stop it. PURE.

A limit of a sweep or a project is shared. We assume that their jobs keep spending at the current
rate.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from keepstep.common.formatting.units import format_money
from keepstep.protocol.reasons import Reason
from orchestrator.core.model.cost_limits import CostLimit, CurrentSpending, round_limit_up
from orchestrator.core.model.entities import Job
from orchestrator.core.model.holds import advise_raising_limit
from orchestrator.core.model.periods import HOUR
from orchestrator.core.model.projects import Project
from orchestrator.core.placement.estimates import estimated_end, remaining_s

MARGIN = 1.1  # of a suggested limit over the estimate


@dataclass(frozen=True)
class CostAllowance:
    """A limit, and what its owner spends."""

    owner: Job | Project
    limit: CostLimit
    spending: CurrentSpending

    def lasts_s(self, now: float) -> float:
        """Return the seconds until the limit is reached, at the current rate of spending.

        They are infinite if nothing is spent, or if a monthly limit lasts until its month ends.
        """
        if self.limit.reached:
            return 0.0
        if not self.spending.hourly:
            return math.inf
        seconds = max(0.0, self.limit.amount - self.spending.spent) / self.spending.hourly * HOUR
        if self.limit.month is not None:
            reached_at = now + min(seconds, 32 * 24 * HOUR)  # 32 days always reach another month
            # ``in_month`` returns a fresh limit for another month. The limit then resets before the
            # spending reaches it.
            if self.limit.in_month(reached_at) != self.limit:
                return math.inf
        return seconds


@dataclass(frozen=True)
class ProjectedCostStop:
    """A limit suspends the job before its end.

    ``after_s``: of further training. ``enough``: a max_cost that lets the job finish; None
    if the limit is shared.
    """

    after_s: float
    step: int
    enough: float | None
    message: str


@dataclass(frozen=True)
class CostForecast:
    """What a job will cost, and where a limit will stop it.

    ``cost``: of the whole job if no cost limit stops it; None if that is unknown.
    """

    cost: float | None = None
    stop: ProjectedCostStop | None = None


def forecast_cost(
    job: Job, spending: CurrentSpending, shared: Sequence[CostAllowance], currency: str, now: float
) -> CostForecast:
    """Return the forecast of a job that trains, or that waits at a cost limit.

    ``spending``: its own. ``shared``: the limits of its sweep and its project. ``now``: Unix
    seconds.
    """
    until_goal_s = remaining_s(job)
    ends_at = estimated_end(job, now)
    # Only a training job has an estimated end. One that waits at a cost limit gets a forecast too.
    if not until_goal_s or (ends_at is None and job.reason != Reason.COST_LIMIT_REACHED):
        return CostForecast()
    # ``ends_at`` may come before the last step, because it includes the job's time limit.
    running_s = until_goal_s if ends_at is None else max(0.0, ends_at - now)
    total_cost = spending.spent + spending.hourly * running_s / HOUR
    known_cost = None if spending.missing else total_cost
    own = [CostAllowance(job, job.cost_limit, spending)] if job.cost_limit else []
    tightest = min([*own, *shared], key=lambda allowance: allowance.lasts_s(now), default=None)
    if tightest is None or tightest.lasts_s(now) >= running_s:
        return CostForecast(known_cost)
    # That limit stops the job before its end.
    stops_after_s = tightest.lasts_s(now)
    steps_done = job.step or 0
    steps_left = (job.spec.success.steps or 0) - steps_done
    stop_step = steps_done + int(steps_left * stops_after_s / until_goal_s)
    # Suggest an amount only for the job's own limit. Other jobs spend from a shared one too.
    suggested_limit = None
    if tightest.owner is job:
        suggested_limit = round_limit_up(MARGIN * max(total_cost, tightest.limit.amount))
    if suggested_limit:
        remedy = advise_raising_limit(tightest.owner, f"{suggested_limit:.12g}")
    else:
        remedy = advise_raising_limit(tightest.owner)
    message = (
        f"The job needs {'at least' if spending.missing else 'about'} "
        f"{format_money(total_cost, currency)}, but {_name_limit(tightest.owner, job)} of "
        f"{format_money(tightest.limit.amount, currency)} stops it near step {stop_step:,}. "
        f"To let it finish, {remedy}."
    )
    stop = ProjectedCostStop(stops_after_s, stop_step, suggested_limit, message)
    return CostForecast(known_cost, stop)


def estimate_stop_time(job: Job, forecast: CostForecast, now: float) -> float | None:
    """Return when a running job will reach its steps, its time limit or a cost limit.

    Unix seconds.
    """
    ends_at = estimated_end(job, now)
    if ends_at is None or forecast.stop is None:
        return ends_at
    return now + forecast.stop.after_s


def _name_limit(owner: Job | Project, job: Job) -> str:
    if isinstance(owner, Project):
        return "its project's monthly limit"
    return "its limit" if owner is job else f"its {owner.kind}'s limit"
