"""Decides whether a job with ``after`` may start. PURE.

Invariant: only the stored final state of a parent counts. A restart or a suspension is not an end.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from keepstep.reasons import Reason
from orchestrator.core.actions import JobUpdate
from orchestrator.core.model.entities import AwaitedJob, Job, JobDependencies, JobEvent
from orchestrator.core.model.states import FINAL, JobState

MET_BY = {"succeeded": {JobState.SUCCEEDED}, "failed": {JobState.FAILED}, "ended": FINAL}
NAMED = 3  # parents that a message names


def decide_chained_job(job: Job, parents: Mapping[str, AwaitedJob], now: float) -> JobUpdate:
    """Keep a job waiting, release it into the queue, or cancel it.

    ``parents``: by id, without deleted ones.
    """
    awaited = [condition for condition in job.spec.after if condition.job in job.chain.awaits]
    for condition in awaited:
        parent = parents.get(condition.job)
        if parent is None or (parent.state.final and parent.state not in MET_BY[condition.state]):
            if parent is None:
                fate = f"{condition.job} was deleted"
            else:
                fate = f"{parent.name} ({condition.job}) ended as {parent.state}"
            text = (
                f"it was to start after a job has {condition.state}, but {fate}. "
                "Submit it again after another job"
            )
            cancelled = replace(
                job,
                state=JobState.CANCELLED,
                reason=Reason.PARENT_ENDED,
                message=text,
                ended_at=now,
            )
            return _step(job, cancelled, now)
    ended = {
        condition.job: parents[condition.job]
        for condition in awaited
        if parents[condition.job].state.final
    }
    left = [condition for condition in awaited if condition.job not in ended]
    winners = {job_id: parent.winner for job_id, parent in ended.items() if parent.winner}
    chain = JobDependencies(tuple(condition.job for condition in left), job.chain.winners | winners)
    if not left:
        text = "the jobs in `after` have ended; waiting for the scheduler"
        waits = replace(job.waits, awaited_s=max(0.0, now - job.created_at - job.waits.suspended_s))
        released = replace(
            job, chain=chain, reason=Reason.SUBMITTED, message=text, resumed_at=now, waits=waits
        )
        return _step(job, released, now)
    names = ", ".join(
        f"{parents[condition.job].name} ({condition.job}) has {condition.state}"
        for condition in left[:NAMED]
    )
    more = f", and for {len(left) - NAMED} more" if len(left) > NAMED else ""
    text = f"waits until {names}{more}"
    waiting = replace(job, chain=chain, reason=Reason.WAITING_FOR_JOB, message=text)
    return _step(job, waiting, now)


def _step(before: Job, job: Job, now: float) -> JobUpdate:
    is_news = (job.reason, job.chain) != (before.reason, before.chain)
    events = (JobEvent(job.id, now, str(job.reason), job.message),) if is_news else ()
    return JobUpdate(
        replace(job, reason=str(job.reason)), attempt=None, events=events, changed=job != before
    )
