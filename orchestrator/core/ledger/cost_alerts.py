"""What KeepStep says when a job or a project comes close to its cost limit. PURE."""

from __future__ import annotations

from collections.abc import Iterator

from keepstep.common.formatting.units import format_duration, format_money
from keepstep.reasons import EventReason, Reason
from orchestrator.core.model.cost_limits import CostLimit, CurrentSpending
from orchestrator.core.model.entities import Job
from orchestrator.core.model.holds import advise_raising_limit
from orchestrator.core.model.projects import Project


def list_cost_alerts(
    owner: Job | Project,
    old: CostLimit,
    new: CostLimit,
    spending: CurrentSpending,
    currency: str | None,
) -> Iterator[tuple[str, str]]:
    """Yield a reason and a message for each flag that is new, the warning first."""
    is_job = isinstance(owner, Job)
    who = (
        f"{owner.kind.capitalize()} {owner.name}"
        if isinstance(owner, Job)
        else f"Project {owner.name}"
    )
    limit_text = f"{'' if is_job else 'monthly '}limit of {format_money(new.amount, currency)}"
    spent = f"{who} has spent {format_money(spending.spent, currency)} of its {limit_text}"
    stops = "it" if is_job else "its jobs"
    if new.unpriced and not old.unpriced:
        text = (
            f"{who} has a cost limit, but the server has no "
            f"{' and no '.join(sorted(spending.missing))}"
        )
        yield (
            EventReason.COST_UNKNOWN,
            f"{text}, so that time does not count. An operator must add the price to `prices`",
        )
    if new.warned and not old.warned:
        minutes = (
            60 * (new.amount - spending.spent) / spending.hourly
            if spending.hourly and not new.reached
            else 0.0
        )
        when = (
            f"In about {format_duration(60 * round(minutes, 0))}"
            if minutes >= 1
            else "At the limit"
        )
        unsaved = (
            isinstance(owner, Job)
            and owner.kind == "job"
            and owner.stored_step is None
            and owner.best_step is None
        )
        risk = " KeepStep has no state of this script, so it may lose its work then." * unsaved
        yield (
            EventReason.COST_WARNING,
            (
                f"{spent}. {when}, KeepStep suspends {stops}.{risk} To go on, "
                f"{advise_raising_limit(owner)}"
            ),
        )
    if new.reached and not old.reached:
        yield (
            Reason.COST_LIMIT_REACHED,
            f"{spent}, so KeepStep suspends {stops}. To go on, {advise_raising_limit(owner)}",
        )
