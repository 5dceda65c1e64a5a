"""Estimates what a job will cost, and where a cost limit will stop it. PURE.

A limit of a sweep or a project is shared. We assume that their jobs keep spending at the current
rate.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from keepstep.common.formatting.units import format_money
from keepstep.reasons import Reason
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
        """Return the seconds until the limit is reached; infinite if that never happens, or only
        after its month.
        """
        if self.limit.reached:
            return 0.0
        if not self.spending.hourly:
            return math.inf
        seconds = max(0.0, self.limit.amount - self.spending.spent) / self.spending.hourly * HOUR
        if (
            self.limit.month is not None
            and self.limit.in_month(now + min(seconds, 32 * 24 * HOUR)) != self.limit
        ):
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

    ``spending``: its own. ``now``: Unix seconds.
    """
    goal_s = remaining_s(job)
    end = estimated_end(job, now)
    if not goal_s or (end is None and job.reason != Reason.COST_LIMIT_REACHED):
        return CostForecast()
    running_s = goal_s if end is None else max(0.0, end - now)
    needed = spending.spent + spending.hourly * running_s / HOUR
    cost = None if spending.missing else needed
    own = [CostAllowance(job, job.cost_limit, spending)] if job.cost_limit else []
    first = min([*own, *shared], key=lambda allowance: allowance.lasts_s(now), default=None)
    if first is None or first.lasts_s(now) >= running_s:
        return CostForecast(cost)
    after_s = first.lasts_s(now)
    done = job.step or 0
    step = done + int(((job.spec.success.steps or 0) - done) * after_s / goal_s)
    enough = (
        round_limit_up(MARGIN * max(needed, first.limit.amount)) if first.owner is job else None
    )
    remedy = (
        advise_raising_limit(first.owner, f"{enough:.12g}")
        if enough
        else advise_raising_limit(first.owner)
    )
    needs = (
        f"The job needs {'at least' if spending.missing else 'about'} "
        f"{format_money(needed, currency)}"
    )
    stops = (
        f"{_name_limit(first.owner, job)} of {format_money(first.limit.amount, currency)} stops "
        f"it near step {step:,}"
    )
    return CostForecast(
        cost,
        ProjectedCostStop(
            after_s, step, enough, f"{needs}, but {stops}. To let it finish, {remedy}."
        ),
    )


def estimate_stop_time(job: Job, forecast: CostForecast, now: float) -> float | None:
    """Return when a running job will reach its steps, its time limit or a cost limit.

    Unix seconds.
    """
    end = estimated_end(job, now)
    return end if end is None or forecast.stop is None else now + forecast.stop.after_s


def _name_limit(owner: Job | Project, job: Job) -> str:
    if isinstance(owner, Project):
        return "its project's monthly limit"
    return "its limit" if owner is job else f"its {owner.kind}'s limit"
