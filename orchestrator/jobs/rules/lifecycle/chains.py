"""Decides whether a job with ``after`` may start. PURE.

Invariant: only the stored final state of a parent counts. A restart or a suspension is not an end.

A parent is a job that another one names in ``after``. ``job.awaits`` has the ids of the parents
that have not ended yet.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from keepstep.protocol.reasons import Reason
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import AwaitedJob, Job, JobEvent
from orchestrator.jobs.model.states import FINAL, JobState

ACCEPTED_END_STATES = {
    "succeeded": {JobState.SUCCEEDED},
    "failed": {JobState.FAILED},
    "ended": FINAL,
}
NAMED = 3  # parents that a message names


def decide_chained_job(job: Job, parents: Mapping[str, AwaitedJob], now: float) -> JobUpdate:
    """Keep a job waiting for the jobs in its ``after``, release it into the queue, or cancel it.

    ``parents``: those jobs by id, without deleted ones.
    """
    awaited = [condition for condition in job.spec.after if condition.job in job.awaits]
    for condition in awaited:
        parent = parents.get(condition.job)
        if parent is None:
            fate = f"{condition.job} was deleted"
        elif parent.state.final and parent.state not in ACCEPTED_END_STATES[condition.state]:
            fate = f"{parent.name} ({condition.job}) ended as {parent.state}"
        else:
            continue
        # This condition can never be met.
        text = (
            f"it was to start after a job has {condition.state}, but {fate}. "
            "Submit it again after another job"
        )
        cancelled = replace(
            job, state=JobState.CANCELLED, reason=Reason.CANCELLED, message=text, ended_at=now
        )
        return _build_update(job, cancelled, now)
    unmet = [condition for condition in awaited if not parents[condition.job].state.final]
    awaits = tuple(condition.job for condition in unmet)
    if not unmet:
        text = "the jobs in `after` have ended; waiting for the scheduler"
        # The job has waited for its parents since its submit, except while it was suspended.
        waits = replace(job.waits, awaited_s=max(0.0, now - job.created_at - job.waits.suspended_s))
        # ``resumed_at`` makes its wait for nodes count from now.
        released = replace(
            job,
            awaits=awaits,
            reason=Reason.QUEUED,
            message=text,
            resumed_at=now,
            waits=waits,
        )
        return _build_update(job, released, now)
    names = ", ".join(
        f"{parents[condition.job].name} ({condition.job}) has {condition.state}"
        for condition in unmet[:NAMED]
    )
    more = f", and for {len(unmet) - NAMED} more" if len(unmet) > NAMED else ""
    text = f"waits until {names}{more}"
    waiting = replace(job, awaits=awaits, reason=Reason.WAITING_FOR_JOB, message=text)
    return _build_update(job, waiting, now)


def _build_update(before: Job, job: Job, now: float) -> JobUpdate:
    """Return the update from ``before`` to ``job``. A new reason or dependency gets an event."""
    is_news = (job.reason, job.awaits) != (before.reason, before.awaits)
    events = (JobEvent(job.id, now, str(job.reason), job.message),) if is_news else ()
    return JobUpdate(
        replace(job, reason=str(job.reason)), attempt=None, events=events, changed=job != before
    )
