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
NAMED = 3


def decide_chained_job(job: Job, parents: Mapping[str, AwaitedJob], now: float) -> JobUpdate:
    """Keep a job waiting, release it into the queue, or cancel it.

    ``parents``: by id, without deleted ones.
    """
    awaited = [each for each in job.spec.after if each.job in job.chain.awaits]
    for each in awaited:
        parent = parents.get(each.job)
        if parent is None or (parent.state.final and parent.state not in MET_BY[each.state]):
            fate = (
                f"{each.job} was deleted"
                if parent is None
                else f"{parent.name} ({each.job}) ended as {parent.state}"
            )
            text = (
                f"it was to start after a job has {each.state}, but {fate}. "
                "Submit it again after another job"
            )
            return _step(
                job,
                replace(
                    job,
                    state=JobState.CANCELLED,
                    reason=Reason.PARENT_ENDED,
                    message=text,
                    ended_at=now,
                ),
                now,
            )
    ended = {each.job: parents[each.job] for each in awaited if parents[each.job].state.final}
    left = [each for each in awaited if each.job not in ended]
    chain = JobDependencies(
        tuple(each.job for each in left),
        job.chain.winners | {key: one.winner for key, one in ended.items() if one.winner},
    )
    if not left:
        text = "the jobs in `after` have ended; waiting for the scheduler"
        waits = replace(job.waits, awaited_s=max(0.0, now - job.created_at - job.waits.suspended_s))
        return _step(
            job,
            replace(
                job, chain=chain, reason=Reason.SUBMITTED, message=text, resumed_at=now, waits=waits
            ),
            now,
        )
    names = ", ".join(
        f"{parents[each.job].name} ({each.job}) has {each.state}" for each in left[:NAMED]
    )
    more = f", and for {len(left) - NAMED} more" if len(left) > NAMED else ""
    return _step(
        job,
        replace(
            job, chain=chain, reason=Reason.WAITING_FOR_JOB, message=f"waits until {names}{more}"
        ),
        now,
    )


def _step(before: Job, job: Job, now: float) -> JobUpdate:
    is_news = (job.reason, job.chain) != (before.reason, before.chain)
    events = (JobEvent(job.id, now, str(job.reason), job.message),) if is_news else ()
    return JobUpdate(replace(job, reason=str(job.reason)), None, events, changed=job != before)
