"""Turns a schedule into an answer for each waiting job: its nodes, or why it waits. PURE."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime
from functools import cache

from keepstep.protocol.reasons import Reason
from orchestrator.jobs.model.entities import Job
from orchestrator.scheduling.model.claims import CapacityClaim, EvictionKind
from orchestrator.scheduling.model.outcomes import JobPlacement, Obstacle, WaitExplanation
from orchestrator.scheduling.model.workloads import RequestShape
from orchestrator.scheduling.rules.obstacles import (
    NodeOffer,
    describe_requirements,
    explain_obstacle,
    format_list,
)
from orchestrator.scheduling.rules.scheduler import SchedulingResult

PLANNED_JOB_ID = "job-planned"  # of a job that is not submitted yet
MAX_NAMED_JOBS = 3  # in one message
EXACT_POSITIONS = 100  # further back in the queue, a job's position is rounded
REMEDIES = {EvictionKind.SPARE: "gives up a spare", EvictionKind.SUSPEND: "saves and waits"}
NO_BORROWING = {
    "auto": "a job borrows GPUs only after it has shown that it can resume",
    False: "a job with `preemptible: false` cannot borrow GPUs",
}


def explain_schedule(
    schedule: SchedulingResult, jobs: Mapping[str, Job], pending: Collection[str]
) -> dict[str, JobPlacement | WaitExplanation]:
    """Return by id the nodes of each ``pending`` job, or the reason why it waits."""
    answers: dict[str, JobPlacement | WaitExplanation] = {
        job_id: JobPlacement(schedule.pool.places(nodes, first_index=0))
        for job_id, nodes in schedule.placed.items()
        if job_id in pending
    }

    @cache  # a long queue has only a few different requests
    def explain_shape(shape: RequestShape, obstacle: Obstacle, in_quota: bool) -> WaitExplanation:
        offer = NodeOffer(schedule.pool, shape.requirements, shape.min_nodes)
        reason, text, _ = explain_obstacle(offer, obstacle, schedule.accounts[shape.project])
        if reason is not Reason.WAITING_FOR_QUOTA:
            text += _describe_quota(schedule, shape, in_quota)
        return WaitExplanation(reason, text)

    queue = [waiting for waiting in schedule.waiting if waiting.request.id in pending]
    positions = _describe_positions([waiting.request.id for waiting in queue])
    for (request, obstacle, in_quota), position in zip(queue, positions, strict=True):
        if claim := schedule.claims.get(request.id):
            wanted = describe_requirements(request.requirements, len(claim.nodes))
            quota = _describe_quota(schedule, request.shape, in_quota)
            text = f"{wanted}; {describe_victims(claim, jobs)}{quota}{position}"
            # The saved claim is the record of a preemption, so save it only if it has victims.
            saved = claim if claim.evictions else None
            answers[request.id] = WaitExplanation(Reason.WAITING_FOR_ROOM, text, saved)
            continue
        reason, text, _ = explain_shape(request.shape, obstacle, in_quota)
        text += position
        if obstacle is Obstacle.QUOTA and reason is Reason.WAITING_FOR_QUOTA:
            text += _advise_borrowing(jobs[request.id])
        answers[request.id] = WaitExplanation(reason, text)
    return answers


def describe_victims(claim: CapacityClaim, jobs: Mapping[str, Job]) -> str:
    """Name the victims of a claim, and say when they leave if that is not now."""
    due = f"{datetime.fromtimestamp(claim.due_at, UTC):%b %-d at %H:%M:%S} UTC"
    later = "" if claim.binds else f" after the minimum run, which ends {due}"
    if not claim.evictions:
        who = "jobs that are ending free" if claim.binds else "a job ahead of it frees"
        return f"{who} that room{later}"
    victims = [
        f"{one.job_id} of project {jobs[one.job_id].project} {REMEDIES[one.remedy]}"
        if one.job_id in jobs
        else f"{one.job_id} {REMEDIES[one.remedy]}"
        for one in claim.evictions
    ]
    return f"to make room, {format_list(victims, MAX_NAMED_JOBS)}{later}"


def _describe_positions(queue: Sequence[str]) -> list[str]:
    """Return the clause on each job's position in the queue. The first needs none.

    Far back it has one significant digit, or each start would change every job's message.
    """
    positions = [""]
    for ahead in range(1, min(len(queue), EXACT_POSITIONS)):
        behind = format_list(queue[:ahead], MAX_NAMED_JOBS)
        positions.append(f"; position {ahead + 1} in the queue, behind {behind}")
    while (ahead := len(positions)) < len(queue):
        step = 10 ** (len(str(ahead)) - 1)
        positions += [f"; at least {ahead:,} jobs are ahead of it in the queue"] * step
    return positions[: len(queue)]


def _describe_quota(schedule: SchedulingResult, shape: RequestShape, in_quota: bool) -> str:
    """Return the clause on whether a job fits its quota or borrows; empty if none applies."""
    if not (schedule.accounts.has_quotas and shape.requirements.gpus):
        return ""
    project = schedule.accounts[shape.project].project
    quota = project.quota_in_words()
    if in_quota:
        return f"; it fits into the quota of project {project.name}, which is {quota}"
    has = f"a quota of {quota}" if project.quota else "no quota"
    return f"; project {project.name} has {has}, so the job borrows"


def _advise_borrowing(job: Job) -> str:
    """Return the clauses on why a job does not borrow GPUs, and how to let it."""
    # A planned job is not submitted yet, so `keepstep job set` cannot change it.
    how = (
        "add `--set preemptible=true`"
        if job.id == PLANNED_JOB_ID
        else f"run `keepstep job set {job.id} --preemptible`"
    )
    return (
        f"; {NO_BORROWING[job.spec.preemptible]}; a borrower stops when the owner needs the GPUs, "
        f"and starts over if its script cannot resume. To borrow anyway, {how}"
    )
