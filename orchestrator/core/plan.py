"""Makes one plan for all jobs: decides about each job, gives running jobs the nodes that they lack, then places the waiting ones. PURE.

Invariants: each job gets at most one step; an error in one job does not affect the others.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from keepstep.reasons import Reason
from orchestrator.core import lifecycle, without_group
from orchestrator.core.actions import JobStep, Plan, RemoveGroup
from orchestrator.core.estimates import estimated_starts
from orchestrator.core.grants import grant_nodes
from orchestrator.core.group_spec import Roots
from orchestrator.core.ledger.booking import book
from orchestrator.core.model import Job, World
from orchestrator.core.nodes.waiting import name_closed_nodes
from orchestrator.core.scheduling import Placement, Waiting, rooms, schedule, suspects
from orchestrator.core.states import Desired, JobState


def plan(world: World, now: float, roots: Roots, *, book_all: bool = False) -> Plan:
    """Return what to save and do, given the ``world`` as observed at ``now`` (Unix seconds).

    ``book_all``: also book the time of jobs without news, because their cluster is about to stop."""
    steps: dict[str, JobStep] = {}
    broken: dict[str, str] = {}
    orphaned = {job_id for job_id, _ in world.orphaned_groups}
    for job in world.jobs:
        key = (job.id, job.attempt)
        if job.id in orphaned and key not in world.groups:  # wait until its stray group is removed
            problem = next((text for (job_id, _), text in world.removal_problems.items() if job_id == job.id), None)
            if problem is not None and job.state is JobState.PENDING:
                steps[job.id] = without_group.held_up(job, world.attempts.get(job.id), problem, now)
            continue
        try:
            view, removed, problem = world.groups.get(key), key in world.removed, world.removal_problems.get(key)
            steps[job.id] = lifecycle.decide_job(job, world.attempts.get(job.id), view, removed, now, roots, problem)
        except Exception as error:
            broken[job.id] = f"KeepStep cannot decide what to do with this job and leaves it alone: {type(error).__name__}: {error}"
    granted = grant_nodes(steps, world, now, roots)
    steps |= granted
    observed = world
    world = replace(world, attempts=world.attempts | {job_id: step.attempt for job_id, step in granted.items() if step.attempt})
    waiting = {job.id: job for job in world.jobs if waits(job) and job.id in steps and not steps[job.id].changed}
    answers = place_or_explain(world, waiting.values(), now)
    starts = estimated_starts(world, answers, now)
    for job_id, answer in answers.items():
        job, attempt = waiting[job_id], world.attempts.get(job_id)
        if isinstance(answer, Placement):
            steps[job_id] = without_group.place(job, attempt, answer, now, roots)
        else:
            steps[job_id] = without_group.wait(job, attempt, answer, now, starts.get(job_id))
    broken |= _add_bookings(steps, observed, now, book_all)
    return Plan(
        steps=tuple(steps.values()),
        look_again_at=min((step.job.look_again_at for step in steps.values() if step.job.look_again_at is not None), default=None),
        sweep=tuple(RemoveGroup(*key) for key in sorted(world.orphaned_groups)),
        broken=broken,
    )


def _add_bookings(steps: dict[str, JobStep], world: World, now: float, at_once: bool) -> dict[str, str]:
    """Add the bookings to ``steps``, and return errors by job id. A step whose booking fails stays valid."""
    nodes, errors = {node.id: node for node in world.nodes or ()}, {}
    for job in (job for job in world.jobs if job.id in steps):
        try:
            view = world.groups.get((job.id, job.attempt))
            steps[job.id] = book(steps[job.id], job, world.attempts.get(job.id), view, nodes, now, at_once)
        except Exception as error:
            errors[job.id] = f"KeepStep still manages this job, but cannot update its ledger: {type(error).__name__}: {error}"
    return errors


def waits(job: Job) -> bool:
    """Return whether the job waits for nodes."""
    return job.state is JobState.PENDING and job.desired is Desired.RUN


def place_or_explain(world: World, waiting: Iterable[Job], now: float) -> dict[str, Placement | Waiting]:
    """Return a placement, or the reason to wait, for each waiting job. Jobs without news are left out."""
    orphaned = {job_id for job_id, _ in world.orphaned_groups}  # a job must not get a second group while a stray one exists
    waiting = [job for job in waiting if job.id not in orphaned]
    locked = {job.id: Waiting(Reason.SECRETS_LOCKED, world.locked[job.id]) for job in waiting if job.id in world.locked}
    queue = [job for job in waiting if job.id not in locked]
    if world.nodes is None:  # keep the known reason, which says more than that Ray does not answer
        queue = [job for job in queue if job.reason not in (Reason.WAITING_FOR_ROOM, Reason.WAITING_FOR_NODES)]
    if not queue:
        return {**locked}
    # A node in a check counts as full, not as missing, so that a large job keeps its reservation.
    usable = (replace(node, free_cpus=0) if node.id in world.in_check else node for node in world.nodes or ())
    nodes = None if world.nodes is None else rooms(usable, world.attempts.values(), world.groups)
    since = {job.id: without_group.waiting_since(job, world.attempts.get(job.id)) for job in queue}
    avoided = {job.id: suspects(job, world.attempts.get(job.id)) for job in queue}
    return {**locked, **name_closed_nodes(schedule(queue, since, nodes, now, avoided), queue, world)}
