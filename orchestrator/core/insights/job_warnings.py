"""Selects the warnings that a job and its incidents show.

PURE. A warning is an event with a reason in WARNINGS.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace

from keepstep.protocol.verification import Verification
from keepstep.reasons import RECURRING, WARNINGS, EventReason, WarningScope
from orchestrator.core.model.entities import Job, JobEvent
from orchestrator.core.model.states import JobState
from workers.contract.messages import FollowUp, Incident
from workers.contract.protection import Rollback
from workers.policy.integrity.rollback import is_past_rollback
from workers.policy.model.causes import FailureCause

MAX_PER_REASON = 10
CURED_BY: dict[str, tuple[FailureCause, ...]] = {  # the rollbacks that answer a warning
    EventReason.DIVERGED: (FailureCause.NON_FINITE, FailureCause.LOSS_RISE),
    EventReason.REPLICAS_DIFFER: (FailureCause.REPLICAS_DIFFER,),
}


def deduplicate_warnings(warnings: Iterable[JobEvent]) -> list[JobEvent]:
    """Return the first warnings of each reason, in their order.

    A text that several nodes or attempts reported appears once.
    """
    texts = defaultdict[str, set[str]](set)
    found = []
    for warning in warnings:
        known = texts[warning.reason]
        if warning.message not in known and len(known) < MAX_PER_REASON:
            known.add(warning.message)
            found.append(warning)
    return found


def select_job_warnings(job: Job, warnings: Sequence[JobEvent]) -> list[JobEvent]:
    """Return what a job shows: the first warnings of each reason, but the newest of those that
    recur.

    These say if they are over.
    """
    first = deduplicate_warnings(warning for warning in warnings if warning.reason not in RECURRING)
    newest = deduplicate_warnings(
        warning for warning in reversed(warnings) if warning.reason in RECURRING
    )[::-1]
    return first + [
        replace(each, message=f"This is over: {each.message}")
        if _is_over(each, job, warnings)
        else each
        for each in newest
    ]


def is_cured(reason: str, job: Job, warnings: Sequence[JobEvent]) -> bool:
    """Return whether each warning of this reason had its own rollback, and the job has come past
    all of them.
    """
    rollbacks = [each for each in job.protection.rollbacks if each.cause in CURED_BY[reason]]
    # Also that of a fault which has returned and ended the job.
    if rollbacks and not rollbacks[-1].is_done:
        return False
    passed = (each for each in rollbacks if each.is_done and _has_passed(job, each))
    alarms = Counter((each.attempt, each.generation) for each in warnings if each.reason == reason)
    return alarms <= Counter((each.attempt, each.generation) for each in passed)


def _has_passed(job: Job, rollback: Rollback) -> bool:
    """Steps alone prove nothing, because a script may train on NaN for a while.

    It gets no checkpoint then.
    """
    is_saved = (job.checkpoint_step or 0) >= rollback.bad_step
    return job.state is JobState.SUCCEEDED or (
        is_saved and is_past_rollback(rollback, job.best_step or 0)
    )


def _is_over(warning: JobEvent, job: Job, warnings: Sequence[JobEvent]) -> bool:
    if warning.reason in CURED_BY:
        return is_cured(warning.reason, job, warnings)
    since = job.backlog.overdue_since
    return warning.reason == EventReason.SAVING_OVERDUE and (since is None or warning.at < since)


def select_incident_warnings(incident: Incident, warnings: Iterable[JobEvent]) -> list[JobEvent]:
    """Return those of a job's warnings that put the resume after ``incident`` in doubt."""
    if incident.action in (FollowUp.STOP, FollowUp.RESTART_RANK):  # nothing was restored
        return []
    return deduplicate_warnings(warning for warning in warnings if _concerns(warning, incident))


def _concerns(warning: JobEvent, incident: Incident) -> bool:
    # One resume may close the incidents of several generations.
    if warning.reason == EventReason.RESUME_DIFFERS:
        return incident.verification is Verification.DIFFERS and warning.message.startswith(
            incident.verification_detail
        )
    affects = WARNINGS[warning.reason]
    return affects is WarningScope.EVERY_RESUME or (
        affects is WarningScope.ONE_RESUME and warning.generation == incident.generation
    )
