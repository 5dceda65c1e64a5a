"""Makes one plan for all jobs: decides about each job, then shares out the nodes. PURE.

A step is the ``JobUpdate`` of one job. Invariants: each job gets at most one step; an error in one
job does not affect the others.

``resting`` remembers unchanged jobs between plans. A resting job holds no nodes and is skipped, and
all others are awake. A steady job trains without news, so its last step is reused. A stray group
still exists although its attempt has ended, and its job is called orphaned. A job is broken if a
rule has raised an error for it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from operator import attrgetter

from orchestrator.core.actions import JobUpdate, ReconcilePlan, RemoveGroup
from orchestrator.core.ledger.booking import book_time
from orchestrator.core.lifecycle import chains, inactive_jobs, transitions
from orchestrator.core.lifecycle.group_spec import StorageLayout
from orchestrator.core.lifecycle.inactive_jobs import is_waiting_for_nodes
from orchestrator.core.lifecycle.kept_snapshots import keep_needed_snapshots, update_snapshot_site
from orchestrator.core.lifecycle.pauses import watch_pause
from orchestrator.core.lifecycle.preemptibility import has_overstayed
from orchestrator.core.model.claims import EvictionKind
from orchestrator.core.model.entities import ClusterView, Job
from orchestrator.core.model.holds import find_hold
from orchestrator.core.model.states import AttemptState, DesiredJobState, JobState
from orchestrator.core.placement.copy_holders import assign_holders
from orchestrator.core.placement.grants import grant_nodes, with_claim_event
from orchestrator.core.placement.queue import QueueDecision, decide_queue
from orchestrator.core.placement.unchanged_jobs import RestingJobs
from orchestrator.core.scheduling.outcomes import JobPlacement


def plan_jobs(
    world: ClusterView,
    now: float,
    roots: StorageLayout,
    *,
    book_all: bool = False,
    resting: RestingJobs | None = None,
) -> ReconcilePlan:
    """Return what to save and do, given the ``world`` as observed at ``now`` (Unix seconds).

    ``book_all``: also book the time of jobs without news, because their cluster is about to stop.
    ``resting``: what earlier plans have left; this one updates it. Resting jobs get a step only if
    the scheduler has news for them.
    """
    resting = resting or RestingJobs()
    # Decide about each job by itself, then schedule the queue.
    awake = resting.wake(world, now)
    orphaned = {job_id for job_id, _ in world.orphaned_groups}
    steps, broken = _decide_each(awake, world, orphaned, resting, now, roots)
    # A job gets only one step. So one that has just changed joins the queue in the next plan.
    waiting = [
        step.job for step in steps.values() if not step.changed and is_waiting_for_nodes(step.job)
    ]
    decided = decide_queue(_apply_updates(world, awake, steps, broken), waiting, now, resting)
    # A resting job needs a step after all if the scheduler has news for it.
    woken = [resting.jobs[job_id] for job_id in decided.answers if job_id in resting.jobs]
    if woken:
        awake = tuple(sorted((*awake, *woken), key=attrgetter("created_at", "id")))
        steps |= {
            job.id: JobUpdate(job, world.attempts.get(job.id), changed=False) for job in woken
        }
    # Add the scheduler's results, the ledger's bookings and long pauses to the steps.
    broken |= _add_copy_holders(steps, world, decided, now)
    steps |= _share_nodes(steps, world, decided, now, roots)
    decided_jobs = [job for job in awake if job.id in steps]
    broken |= _add_bookings(decided_jobs, steps, world, now, book_all)
    steps = {job.id: watch_pause(steps[job.id], now) for job in decided_jobs}
    # Let the next plan skip the jobs that this one has left unchanged.
    for job in decided_jobs:
        if job.id not in resting.steady and job.id not in orphaned and job.id not in broken:
            resting.add(job, steps[job.id], world, now)
    orphan_owners = {job.id: job for job in awake if job.id in orphaned}
    deadlines = (step.job.look_again_at for step in steps.values())
    return ReconcilePlan(
        steps=tuple(steps.values()),
        look_again_at=min((at for at in deadlines if at is not None), default=None),
        stray_removals=tuple(
            keep_needed_snapshots(RemoveGroup(job_id, number), orphan_owners.get(job_id))
            for job_id, number in sorted(world.orphaned_groups)
        ),
        broken=broken,
        demand=decided.demand,
    )


def _decide_each(
    jobs: Collection[Job],
    world: ClusterView,
    orphaned: Collection[str],
    resting: RestingJobs,
    now: float,
    roots: StorageLayout,
) -> tuple[dict[str, JobUpdate], dict[str, str]]:
    """Apply the lifecycle rules to each job. Return the steps and the error messages, by job id.

    ``orphaned``: the ids of the jobs that have a stray group.
    """
    steps: dict[str, JobUpdate] = {}
    broken: dict[str, str] = {}
    victims = _find_victims(jobs, now)
    for job in jobs:
        key = (job.id, job.attempt)
        if job.id in orphaned and key not in world.groups:  # wait until its stray group is removed
            problem = _find_removal_problem(job, world)
            if problem is not None and job.state is JobState.PENDING:
                steps[job.id] = inactive_jobs.wait_for_stray_group(
                    job, world.attempts.get(job.id), problem, now
                )
        elif job.id in resting.steady:  # it trains without news, so its last step still holds
            steps[job.id] = resting.steady[job.id].step
        else:
            try:
                # A victim normally saves and ends by itself. The server ends it only if it has been
                # unable to save for too long.
                must_leave = key in victims and has_overstayed(job, now)
                step = _decide_one_job(job, world, now, roots, must_leave)
                steps[job.id] = update_snapshot_site(step, world.nodes, now)
            except Exception as error:
                broken[job.id] = (
                    "KeepStep cannot decide what to do with this job and leaves it alone: "
                    f"{type(error).__name__}: {error}"
                )
    return steps, broken


def _find_removal_problem(job: Job, world: ClusterView) -> str | None:
    """Return why a group of this job could not be removed, or None if no removal has failed."""
    for (job_id, _), problem in world.removal_problems.items():
        if job_id == job.id:
            return problem
    return None


def _add_copy_holders(
    steps: dict[str, JobUpdate], world: ClusterView, decided: QueueDecision, now: float
) -> dict[str, str]:
    """Add the changes of copy holders to ``steps``.

    Return an error under an empty job id, because all jobs can go on without them.
    """
    try:
        placed = decided.schedule.placed if decided.schedule else {}
        steps.update(assign_holders(steps, world, placed, now))
    except Exception as error:
        return {
            "": (
                "KeepStep cannot choose copy holders and leaves them as they are: "
                f"{type(error).__name__}: {error}"
            )
        }
    return {}


def _add_bookings(
    jobs: Iterable[Job], steps: dict[str, JobUpdate], world: ClusterView, now: float, at_once: bool
) -> dict[str, str]:
    """Add each job's new ledger time to its step in ``steps``, and return errors by job id.

    ``at_once``: also book the time of jobs without news. A step whose booking fails stays valid.
    """
    nodes = {node.id: node for node in world.nodes or ()}
    errors = {}
    for job in jobs:
        try:
            view = world.groups.get((job.id, job.attempt))
            steps[job.id] = book_time(
                steps[job.id],
                job,
                world.attempts.get(job.id),
                view,
                nodes,
                now,
                at_once,
                world.idle_gpus.get(job.id, {}),
            )
        except Exception as error:
            errors[job.id] = (
                "KeepStep still manages this job, but cannot update its ledger: "
                f"{type(error).__name__}: {error}"
            )
    return errors


def _decide_one_job(
    job: Job, world: ClusterView, now: float, roots: StorageLayout, must_leave: bool
) -> JobUpdate:
    """Apply the lifecycle rules to one job.

    ``must_leave``: another job gets its nodes, even if it cannot save.
    """
    group_key = (job.id, job.attempt)
    attempt = world.attempts.get(job.id)
    # The job still waits for the jobs in its ``after``.
    if job.chain.awaits and job.state is JobState.PENDING and job.desired is DesiredJobState.RUN:
        return chains.decide_chained_job(job, world.parents, now)
    # A hold, such as a cost limit, keeps a job suspended although its user wants it to run.
    hold = find_hold(job, world.sets, world.rules.projects, now)
    if (
        is_waiting_for_nodes(job)
        and not hold
        and (attempt is None or attempt.state is AttemptState.ENDED)
        and inactive_jobs.run_deadline(job) is None
    ):
        # The rules would change nothing, and a queue may be long.
        return JobUpdate(job, attempt, changed=False)
    view = world.groups.get(group_key)
    is_removed = group_key in world.removed
    removal_problem = world.removal_problems.get(group_key)
    return transitions.decide_job(
        job,
        attempt,
        view,
        is_removed,
        now,
        roots,
        removal_problem,
        hold,
        must_leave,
        world.without_storage,
    )


def _find_victims(jobs: Iterable[Job], now: float) -> set[tuple[str, int]]:
    """Return (job id, attempt number) of the attempts that saved claims want to end by now.

    A claim is capacity that belongs to a waiting job. It binds once all jobs that must leave that
    capacity have trained for long enough to be preempted.
    """
    victims: set[tuple[str, int]] = set()
    for job in jobs:
        claim = job.turn.claim
        if claim and claim.binds and claim.due_at <= now:
            for eviction in claim.evictions:
                if eviction.remedy is EvictionKind.SUSPEND:
                    victims.add((eviction.job_id, eviction.attempt))
    return victims


def _apply_updates(
    world: ClusterView,
    awake: Iterable[Job],
    steps: Mapping[str, JobUpdate],
    broken: Collection[str],
) -> ClusterView:
    """Return the world as the scheduler must see it: the ``awake`` jobs, after these steps.

    Only steps that leave a live attempt are applied, so an attempt that has just ended keeps its
    capacity until the next pass. The ``broken`` jobs are left out.
    """
    changed = ((step.job, step.attempt) for step in steps.values() if step.changed)
    with_live_attempt = {
        job.id: (job, attempt)
        for job, attempt in changed
        if attempt and attempt.state is not AttemptState.ENDED
    }
    jobs = tuple(
        with_live_attempt[job.id][0] if job.id in with_live_attempt else job
        for job in awake
        if job.id not in broken
    )
    return replace(
        world,
        jobs=jobs,
        attempts=world.attempts
        | {job_id: attempt for job_id, (_, attempt) in with_live_attempt.items()},
    )


def _share_nodes(
    steps: Mapping[str, JobUpdate],
    world: ClusterView,
    decided: QueueDecision,
    now: float,
    roots: StorageLayout,
) -> dict[str, JobUpdate]:
    """Return the scheduler's steps for waiting jobs, and for those that get or give up nodes."""
    changed = grant_nodes(steps, world, decided, now, roots)
    for job_id, answer in decided.answers.items():
        job = steps[job_id].job
        attempt = world.attempts.get(job_id)
        if isinstance(answer, JobPlacement):
            changed[job_id] = inactive_jobs.place_job(job, attempt, answer, now, roots)
        else:
            step = inactive_jobs.keep_waiting(job, attempt, answer, now)
            changed[job_id] = with_claim_event(step, job, decided, now)
    return changed
