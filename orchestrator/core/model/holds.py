"""Why KeepStep keeps a job suspended although its user wants it to run. PURE.

Invariant: holds are not saved. Each pass derives them, so a job continues as soon as the cause is
gone.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from keepstep.reasons import Reason
from orchestrator.core.model.entities import Job
from orchestrator.core.model.projects import Project
from orchestrator.core.model.states import DesiredJobState, JobState

# Besides four steps and two saves. After that, a job is suspended even if it loses steps.
PAUSE_WITHIN_S = 600.0


class JobHold(NamedTuple):
    reason: Reason
    why: str
    remedy: str


def find_hold(
    job: Job, sets: Mapping[str, Job], projects: Mapping[str, Project], now: float
) -> JobHold | None:
    """Return what holds a job or a set back. ``sets``: those that have not ended, by id."""
    owner = sets.get(job.member_of)
    if is_paused_at_rung(job):
        return make_rung_hold(job)
    if owner is not None and (owner.desired is DesiredJobState.SUSPEND or owner.suspended_by):
        return JobHold(
            Reason.SUSPENDED,
            f"{owner.kind} {owner.id} is suspended",
            f"run `keepstep resume {owner.id}`",
        )
    for limited in (job, owner):
        if limited is not None and (limit := limited.cost_limit) is not None and limit.reached:
            who = "it" if limited is job else f"{limited.kind} {limited.id}"
            return JobHold(
                Reason.COST_LIMIT_REACHED,
                f"{who} has reached its max_cost of {limit.amount:,.10g}",
                advise_raising_limit(limited),
            )
    project = projects.get(job.project)
    if project and (limit := project.cost_limit) is not None and limit.in_month(now).reached:
        why = f"project {project.name} has reached its monthly max_cost of {limit.amount:,.10g}"
        return JobHold(
            Reason.COST_LIMIT_REACHED,
            why,
            f"wait for the next month, or {advise_raising_limit(project)}",
        )
    return None


def list_hold_causes(
    sets: Mapping[str, Job], projects: Mapping[str, Project], now: float
) -> list[object]:
    """Return all that ``find_hold`` reads besides the job.

    While this stays equal, so does the hold of each job.
    """
    suspended = [
        one.id
        for one in sets.values()
        if one.desired is DesiredJobState.SUSPEND or one.suspended_by
    ]
    limits = [(one.id, one.cost_limit) for one in sets.values() if one.cost_limit]
    limits += [
        (name, one.cost_limit.in_month(now)) for name, one in projects.items() if one.cost_limit
    ]
    return [*suspended, *((owner, limit) for owner, limit in limits if limit.reached)]


def make_rung_hold(job: Job) -> JobHold:
    return JobHold(
        Reason.AT_RUNG,
        f"it has reached step {job.stop_at}",
        f"sweep {job.member_of} resumes it if it is among the best",
    )


def is_paused_at_rung(job: Job) -> bool:
    """Return whether a member of a sweep has stopped at its rung.

    ``_RESTS`` in ``open_jobs`` has the same rule.
    """
    return (
        job.stop_at is not None
        and job.state is JobState.SUSPENDED
        and (job.step or 0) >= job.stop_at
    )


def advise_raising_limit(owner: Job | Project, amount: str = "AMOUNT") -> str:
    if isinstance(owner, Job):
        return f"raise the limit with `keepstep set {owner.id} --max-cost {amount}`"
    return f"ask an admin to run `keepstep project set {owner.name} --max-cost {amount}`"
