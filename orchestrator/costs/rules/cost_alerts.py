"""What KeepStep says when a job or a project comes close to its cost limit. PURE."""

from collections.abc import Iterator

from keepstep.common.formatting import format_duration, format_money
from keepstep.protocol.reasons import EventReason, Reason
from orchestrator.accounts.model import Project
from orchestrator.costs.model import CostLimit, CurrentSpending
from orchestrator.jobs.model.entities import Job


def list_cost_alerts(
    owner: Job | Project,
    old: CostLimit,
    new: CostLimit,
    spending: CurrentSpending,
    currency: str | None,
) -> Iterator[tuple[str, str]]:
    """Yield a reason and a message for each flag that the ``new`` limit has, and the ``old`` lacks.

    The flags are: a price is missing, the limit is near, and it is reached. They come in that
    order.
    """
    is_job = isinstance(owner, Job)
    who = f"{'Job' if is_job else 'Project'} {owner.name}"
    limit_text = f"{'' if is_job else 'monthly '}limit of {format_money(new.amount, currency)}"
    spent = f"{who} has spent {format_money(spending.spent, currency)} of its {limit_text}"
    suspended_jobs = "it" if is_job else "its jobs"
    if new.unpriced and not old.unpriced:
        text = (
            f"{who} has a cost limit, but the server has no "
            f"{' and no '.join(sorted(spending.missing))}"
        )
        yield (
            EventReason.MISCONFIGURED,
            f"{text}, so that time does not count. An operator must add the price to `prices`",
        )
    if new.warned and not old.warned:
        when = _describe_time_to_limit(new, spending)
        # With neither a checkpoint nor a reported step, a suspend may have nothing to save.
        has_no_state = (
            isinstance(owner, Job) and owner.stored_step is None and owner.best_step is None
        )
        risk = ""
        if has_no_state:
            risk = " KeepStep has no state of this script, so it may lose its work then."
        yield (
            EventReason.COST_WARNING,
            (
                f"{spent}. {when}, KeepStep suspends {suspended_jobs}.{risk} To go on, "
                f"{_advise_raising_limit(owner)}"
            ),
        )
    if new.reached and not old.reached:
        yield (
            Reason.COST_LIMIT_REACHED,
            (
                f"{spent}, so KeepStep suspends {suspended_jobs}. "
                f"To go on, {_advise_raising_limit(owner)}"
            ),
        )


def _describe_time_to_limit(limit: CostLimit, spending: CurrentSpending) -> str:
    """Return "In about 20 min", or "At the limit" if that is unknown or less than a minute away."""
    if spending.hourly and not limit.reached:
        minutes = 60 * (limit.amount - spending.spent) / spending.hourly
        if minutes >= 1:
            return f"In about {format_duration(60 * round(minutes, 0))}"
    return "At the limit"


def _advise_raising_limit(owner: Job | Project) -> str:
    if isinstance(owner, Job):
        return f"raise the limit with `keepstep job set {owner.id} --max-cost AMOUNT`"
    return f"ask an admin to run `keepstep project set {owner.name} --max-cost AMOUNT`"
