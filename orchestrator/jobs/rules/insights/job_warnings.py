"""Selects the warnings that a job and its incidents show.

PURE. A warning is an event with a reason in WARNINGS.

An incident is one failure and its recovery. A rollback takes a job back to an earlier state after a
fault such as NaN weights. A generation is one start of all ranks.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace

from keepstep.protocol.reasons import RECURRING, WARNINGS, EventReason, WarningScope
from keepstep.protocol.verification import Verification
from orchestrator.jobs.model.entities import Job, JobEvent
from orchestrator.jobs.model.states import JobState
from workers.contract.messages import FollowUp, Incident
from workers.contract.protection import Rollback
from workers.policy.integrity.rollback import is_past_rollback
from workers.policy.model.causes import FailureCause

MAX_PER_REASON = 10
CURED_BY: dict[str, FailureCause] = {  # the cause of the rollbacks that answer a warning
    EventReason.DIVERGED: FailureCause.NON_FINITE,
    EventReason.REPLICAS_DIFFER: FailureCause.REPLICAS_DIFFER,
}


def deduplicate_warnings(warnings: Iterable[JobEvent]) -> list[JobEvent]:
    """Return the first warnings of each reason, in their order.

    A text that several nodes or attempts reported appears once.
    """
    texts = defaultdict[str, set[str]](set)
    unique = []
    for warning in warnings:
        seen_texts = texts[warning.reason]
        if warning.message not in seen_texts and len(seen_texts) < MAX_PER_REASON:
            seen_texts.add(warning.message)
            unique.append(warning)
    return unique


def select_job_warnings(job: Job, warnings: Sequence[JobEvent]) -> list[JobEvent]:
    """Return the warnings that a job shows: the first of each reason, or the newest if it recurs.

    A recurring warning says so if its trouble is over.
    """
    shown = deduplicate_warnings(warning for warning in warnings if warning.reason not in RECURRING)
    newest_first = deduplicate_warnings(
        warning for warning in reversed(warnings) if warning.reason in RECURRING
    )
    for warning in reversed(newest_first):
        if _is_over(warning, job, warnings):
            shown.append(replace(warning, message=f"This is over: {warning.message}"))
        else:
            shown.append(warning)
    return shown


def _is_cured(reason: str, job: Job, warnings: Sequence[JobEvent]) -> bool:
    """Return whether each warning of this reason had its own rollback, which the job has passed."""
    rollbacks = [one for one in job.protection.rollbacks if one.cause == CURED_BY[reason]]
    # The last rollback is also left unfinished if the fault has returned and ended the job.
    if rollbacks and not rollbacks[-1].is_done:
        return False
    passed = (one for one in rollbacks if one.is_done and _has_passed_rollback(job, one))
    # A warning and its rollback share attempt and generation. So each such pair must have at least
    # as many passed rollbacks as warnings.
    warning_counts = Counter(
        (one.attempt, one.generation) for one in warnings if one.reason == reason
    )
    rollback_counts = Counter((one.attempt, one.generation) for one in passed)
    return warning_counts <= rollback_counts


def _has_passed_rollback(job: Job, rollback: Rollback) -> bool:
    """Return whether the job has trained past the bad step of a rollback, and saved that state.

    Steps alone prove nothing, because a script may train on NaN for a while. It gets no checkpoint
    then.
    """
    is_saved = (job.checkpoint_step or 0) >= rollback.bad_step
    return job.state is JobState.SUCCEEDED or (
        is_saved and is_past_rollback(rollback, job.best_step or 0)
    )


def _is_over(warning: JobEvent, job: Job, warnings: Sequence[JobEvent]) -> bool:
    """Return whether a recurring warning's trouble has ended: by a rollback, or by saving again."""
    if warning.reason in CURED_BY:
        return _is_cured(warning.reason, job, warnings)
    # Saving is not overdue now, or this warning is older than the current trouble.
    since = job.save_lag.overdue_since
    return warning.reason == EventReason.SAVING_OVERDUE and (since is None or warning.at < since)


def select_incident_warnings(incident: Incident, warnings: Sequence[JobEvent]) -> list[JobEvent]:
    """Return those of a job's warnings that put the resume after ``incident`` in doubt.

    ``warnings``: oldest first.
    """
    if incident.action in (FollowUp.STOP, FollowUp.RESTART_RANK):  # nothing was restored
        return []
    difference = _find_differing_resume(incident, warnings)
    return deduplicate_warnings(
        warning
        for warning in warnings
        if warning is difference or _concerns_incident(warning, incident)
    )


def _find_differing_resume(incident: Incident, warnings: Sequence[JobEvent]) -> JobEvent | None:
    """Return the RESUME_DIFFERS of the resume that has closed ``incident``, if it has one."""
    if incident.verification is not Verification.DIFFERS:
        return None
    # One resume may close the incidents of several generations, so it need not be the next one.
    failed = (incident.attempt, incident.generation)
    for warning in warnings:
        resumed = (warning.attempt or 0, warning.generation or 0)
        if warning.reason == EventReason.RESUME_DIFFERS and resumed > failed:
            return warning
    return None


def _concerns_incident(warning: JobEvent, incident: Incident) -> bool:
    """Return whether the scope of a warning's reason includes the resume after this incident."""
    if warning.reason == EventReason.RESUME_DIFFERS:  # it has the generation that resumed
        return False
    # Each reason puts in doubt all resumes, none, or only the one that follows the warning's
    # generation.
    scope = WARNINGS[warning.reason]
    return scope is WarningScope.EVERY_RESUME or (
        scope is WarningScope.ONE_RESUME and warning.generation == incident.generation
    )
