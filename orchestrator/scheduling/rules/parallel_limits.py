"""Keeps jobs out of the queue while ``max_parallel`` others with their label have a turn. PURE."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from keepstep.protocol.reasons import Reason
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from orchestrator.scheduling.model.outcomes import WaitExplanation


def explain_parallel_limits(jobs: Iterable[Job]) -> dict[str, WaitExplanation]:
    """Return by id the pending jobs that must wait for their turn.

    ``jobs``: all that have not ended. Those with nodes keep their turn, and the oldest pending ones
    get the rest. Only jobs of one project that name the same label in ``max_parallel`` count.
    """
    competing = [job for job in jobs if job.spec.max_parallel and _wants_turn(job)]
    competing.sort(key=lambda job: (job.state is JobState.PENDING, job.created_at, job.id))
    turns = Counter[tuple[str, str]]()
    waiting = {}
    for job in competing:
        limit = job.spec.max_parallel
        assert limit is not None
        label = f"{limit.label}={job.spec.labels[limit.label]}"
        if job.state is JobState.PENDING and turns[job.project, label] >= limit.jobs:
            text = f"waits for its turn, because jobs with {label} run {limit.jobs} at a time"
            waiting[job.id] = WaitExplanation(Reason.WAITING_FOR_QUOTA, text)
        else:
            turns[job.project, label] += 1
    return waiting


def _wants_turn(job: Job) -> bool:
    if job.state is JobState.PENDING:
        return job.stop is None and not job.awaits
    return job.state is not JobState.SUSPENDED and not job.state.final
