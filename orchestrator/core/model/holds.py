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
from orchestrator.core.model.states import DesiredJobState, JobState

# A held job gets this long to pause, plus the time of four steps and two saves. After that, it is
# suspended even if it loses steps.
PAUSE_WITHIN_S = 600.0


class JobHold(NamedTuple):
    """Why a job is held. ``why`` and ``remedy`` are clauses of the job's message."""

    reason: Reason
    why: str
    remedy: str


def find_hold(
    job: Job, sets: Mapping[str, Job], projects: Mapping[str, Project], now: float
) -> JobHold | None:
    """Return why a job or an experiment must stay suspended, or None if it may run.

    The first cause counts: a sweep's member waits at the step where members are compared (its
    rung), its experiment is suspended, or the job, its experiment or its project has reached a
    cost limit. ``sets``: the experiments that have not ended, by id.
    """
    experiment = sets.get(job.member_of)
    if is_paused_at_rung(job):
        return make_rung_hold(job)
    if experiment is not None and _is_suspend_requested(experiment):
        return JobHold(
            Reason.SUSPENDED,
            f"{experiment.kind} {experiment.id} is suspended",
            f"run `keepstep resume {experiment.id}`",
        )
    for limited in (job, experiment):
        if limited is None or limited.cost_limit is None or not limited.cost_limit.reached:
            continue
        who = "it" if limited is job else f"{limited.kind} {limited.id}"
        return JobHold(
            Reason.COST_LIMIT_REACHED,
            f"{who} has reached its max_cost of {limited.cost_limit.amount:,.10g}",
            advise_raising_limit(limited),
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


def _is_suspend_requested(experiment: Job) -> bool:
    return experiment.desired is DesiredJobState.SUSPEND or bool(experiment.suspended_by)


def make_rung_hold(job: Job) -> JobHold:
    return JobHold(
        Reason.AT_RUNG,
        f"it has reached step {job.stop_at}",
        f"sweep {job.member_of} resumes it if it is among the best",
    )


def is_paused_at_rung(job: Job) -> bool:
    """Return whether a member of a sweep has stopped at its rung.

    A rung is the step, ``stop_at``, at which the sweep compares its members. The SQL condition
    ``_RESTS_AT_RUNG`` in ``open_jobs`` has the same rule.
    """
    return (
        job.stop_at is not None
        and job.state is JobState.SUSPENDED
        and (job.step or 0) >= job.stop_at
    )


def advise_raising_limit(owner: Job | Project) -> str:
    if isinstance(owner, Job):
        return f"raise the limit with `keepstep set {owner.id} --max-cost AMOUNT`"
    return f"ask an admin to run `keepstep project set {owner.name} --max-cost AMOUNT`"
