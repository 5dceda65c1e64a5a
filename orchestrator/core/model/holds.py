"""Why KeepStep keeps a job suspended although its user wants it to run. PURE.

Invariant: holds are not saved. Each pass derives them, so a job continues as soon as the cause is
gone.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from keepstep.protocol.reasons import Reason
from orchestrator.core.model.entities import Job
from orchestrator.core.model.projects import Project

# A held job gets this long to pause, plus the time of four steps and two saves. After that, it is
# suspended even if it loses steps.
PAUSE_WITHIN_S = 600.0


class JobHold(NamedTuple):
    """Why a job is held. ``why`` and ``remedy`` are clauses of the job's message."""

    reason: Reason
    why: str
    remedy: str


def find_hold(job: Job, projects: Mapping[str, Project], now: float) -> JobHold | None:
    """Return which cost limit keeps a job suspended, its own or its project's. None: it may run."""
    if job.cost_limit is not None and job.cost_limit.reached:
        return JobHold(
            Reason.COST_LIMIT_REACHED,
            f"it has reached its max_cost of {job.cost_limit.amount:,.10g}",
            advise_raising_limit(job),
        )
    project = projects.get(job.project)
    if project and project.cost_limit is not None and project.cost_limit.in_month(now).reached:
        amount = project.cost_limit.amount
        return JobHold(
            Reason.COST_LIMIT_REACHED,
            f"project {project.name} has reached its monthly max_cost of {amount:,.10g}",
            f"wait for the next month, or {advise_raising_limit(project)}",
        )
    return None


def advise_raising_limit(owner: Job | Project) -> str:
    if isinstance(owner, Job):
        return f"raise the limit with `keepstep set {owner.id} --max-cost AMOUNT`"
    return f"ask an admin to run `keepstep project set {owner.name} --max-cost AMOUNT`"
