"""Makes one plan for all jobs: decides about each job, then shares out the nodes. PURE.

Invariants: each job gets at most one step; an error in one job does not affect the others.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from orchestrator.core import chains, lifecycle, without_group
from orchestrator.core.actions import JobStep, Plan, RemoveGroup
from orchestrator.core.claims import Remedy
from orchestrator.core.copy_holders import assign_holders
from orchestrator.core.grants import grant_nodes, with_claim_event
from orchestrator.core.group_spec import Roots
from orchestrator.core.holds import hold
from orchestrator.core.kept_snapshots import spare_snapshots, tend_snapshots
from orchestrator.core.ledger.booking import book
from orchestrator.core.model import Job, World
from orchestrator.core.pauses import watch_pause
from orchestrator.core.scheduling.answers import Placement
from orchestrator.core.scheduling.queue import Decided, decide_queue
from orchestrator.core.scheduling.turns import has_overstayed
from orchestrator.core.states import AttemptState, Desired, JobState


def plan(world: World, now: float, roots: Roots, *, book_all: bool = False) -> Plan:
    """Return what to save and do, given the ``world`` as observed at ``now`` (Unix seconds).

    ``book_all``: also book the time of jobs without news, because their cluster is about to stop."""
    steps: dict[str, JobStep] = {}
    broken: dict[str, str] = {}
    orphaned = {job_id for job_id, _ in world.orphaned_groups}
    victims = _find_victims(world, now)
    for job in world.jobs:
        key = (job.id, job.attempt)
        if job.id in orphaned and key not in world.groups:  # wait until its stray group is removed
            problem = next((text for (job_id, _), text in world.removal_problems.items() if job_id == job.id), None)
            if problem is not None and job.state is JobState.PENDING:
                steps[job.id] = without_group.held_up(job, world.attempts.get(job.id), problem, now)
            continue
        try:
            must_leave = key in victims and has_overstayed(job, now)
            steps[job.id] = tend_snapshots(_decide(job, world, now, roots, must_leave), world.nodes, now)
        except Exception as error:
            broken[job.id] = f"KeepStep cannot decide what to do with this job and leaves it alone: {type(error).__name__}: {error}"
    waiting = [step.job for step in steps.values() if waits(step.job) and not step.changed]
    decided = decide_queue(_after(world, steps, broken), waiting, now)
    steps |= assign_holders(steps, world, decided.schedule.placed if decided.schedule else {}, now)
    steps |= _share_nodes(steps, world, decided, now, roots)
    broken |= _add_bookings(steps, world, now, book_all)
    owners = {job.id: job for job in world.jobs if job.id in orphaned}
    return Plan(
        steps=tuple(watch_pause(step, now) for step in steps.values()),
        look_again_at=min((step.job.look_again_at for step in steps.values() if step.job.look_again_at is not None), default=None),
        sweep=tuple(spare_snapshots(RemoveGroup(*key), owners.get(key[0])) for key in sorted(world.orphaned_groups)),
        broken=broken,
        demand=decided.demand,
    )


def _add_bookings(steps: dict[str, JobStep], world: World, now: float, at_once: bool) -> dict[str, str]:
    """Add the bookings to ``steps``, and return errors by job id. A step whose booking fails stays valid."""
    nodes, errors = {node.id: node for node in world.nodes or ()}, {}
    for job in (job for job in world.jobs if job.id in steps):
        try:
            view = world.groups.get((job.id, job.attempt))
            steps[job.id] = book(steps[job.id], job, world.attempts.get(job.id), view, nodes, now, at_once, world.idle_gpus.get(job.id, {}))
        except Exception as error:
            errors[job.id] = f"KeepStep still manages this job, but cannot update its ledger: {type(error).__name__}: {error}"
    return errors


def _decide(job: Job, world: World, now: float, roots: Roots, must_leave: bool) -> JobStep:
    key, attempt = (job.id, job.attempt), world.attempts.get(job.id)
    if job.chain.awaits and job.state is JobState.PENDING and job.desired is Desired.RUN:
        return chains.follow(job, world.parents, now)
    held = hold(job, world.sets, world.rules.projects, now)
    if waits(job) and not held and (attempt is None or attempt.state is AttemptState.ENDED) and without_group.run_limit(job) is None:
        return JobStep(job, attempt, changed=False)  # the rules would change nothing, and a queue may be long
    view, problem = world.groups.get(key), world.removal_problems.get(key)
    return lifecycle.decide_job(job, attempt, view, key in world.removed, now, roots, problem, held, must_leave, world.without_storage)


def _find_victims(world: World, now: float) -> set[tuple[str, int]]:
    """Return the attempts that saved claims want to end by now."""
    claims = (claim for job in world.jobs if (claim := job.turn.claim) and claim.binds and claim.due_at <= now)
    return {(one.job_id, one.attempt) for claim in claims for one in claim.evictions if one.remedy is Remedy.SUSPEND}


def _after(world: World, steps: Mapping[str, JobStep], broken: Collection[str]) -> World:
    """Return the world with the news of these steps. An attempt that has just ended keeps its room until the next pass."""
    changed = ((step.job, step.attempt) for step in steps.values() if step.changed)
    live = {job.id: (job, attempt) for job, attempt in changed if attempt and attempt.state is not AttemptState.ENDED}
    jobs = tuple(live[job.id][0] if job.id in live else job for job in world.jobs if job.id not in broken)
    return replace(world, jobs=jobs, attempts=world.attempts | {job_id: attempt for job_id, (_, attempt) in live.items()})


def _share_nodes(steps: Mapping[str, JobStep], world: World, decided: Decided, now: float, roots: Roots) -> dict[str, JobStep]:
    """Return the steps that the scheduler changes: of waiting jobs, and of those that get or give up nodes."""
    changed = grant_nodes(steps, world, decided, now, roots)
    for job_id, answer in decided.answers.items():
        job, attempt = steps[job_id].job, world.attempts.get(job_id)
        if isinstance(answer, Placement):
            changed[job_id] = without_group.place(job, attempt, answer, now, roots)
        else:
            changed[job_id] = with_claim_event(without_group.wait(job, attempt, answer, now), job, decided, now)
    return changed


def waits(job: Job) -> bool:
    """Return whether the job waits for nodes."""
    return job.state is JobState.PENDING and job.desired is Desired.RUN and not job.chain.awaits and job.turn.retry_at is None
