"""Makes one plan for all jobs: decides about each job, then shares out the nodes. PURE.

Invariants: each job gets at most one ``JobUpdate``. An error in a rule costs only that rule's
result, and the job can still be cancelled.

A stray group still exists although its attempt has ended, and its job is called orphaned. A job is
broken if a rule has raised an error for it. Its fallbacks use none of those rules.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace

from keepstep.protocol.reasons import Reason
from orchestrator.costs.rules.booking import book_time
from orchestrator.jobs.model.actions import (
    NO_JOB,
    JobUpdate,
    ReconcilePlan,
    RemoveGroup,
    guard_rule,
)
from orchestrator.jobs.model.entities import Attempt, ClusterView, Job
from orchestrator.jobs.model.states import AttemptState, JobState, Stop, StopCause
from orchestrator.jobs.rules.lifecycle import inactive_jobs, transitions
from orchestrator.jobs.rules.lifecycle.decision import JobDecision
from orchestrator.jobs.rules.lifecycle.group_spec import StorageLayout
from orchestrator.jobs.rules.lifecycle.inactive_jobs import is_waiting_for_nodes
from orchestrator.jobs.rules.lifecycle.pauses import watch_pause
from orchestrator.jobs.rules.lifecycle.preemptibility import has_overstayed
from orchestrator.jobs.rules.lifecycle.stopping import find_cost_stop
from orchestrator.scheduling.model import EvictionKind, JobPlacement
from orchestrator.scheduling.rules.grants import grant_nodes, with_claim_event
from orchestrator.scheduling.rules.queue import QueueDecision, decide_queue


def plan_jobs(
    cluster: ClusterView,
    now: float,
    layout: StorageLayout,
    *,
    book_all: bool = False,
) -> ReconcilePlan:
    """Return what to save and do, given the ``cluster`` as observed at ``now`` (Unix seconds).

    ``book_all``: also book the time of jobs without news, because their cluster is about to stop.
    A job that only waits in the queue gets an update only if the scheduler has news for it.
    """
    # Decide about each job by itself, then schedule the queue.
    orphaned = {job_id for job_id, _ in cluster.orphaned_groups}
    updates, broken = _decide_each(cluster, orphaned, now, layout)
    # A job gets only one update. So one that has just changed joins the queue in the next plan.
    excluded = {job_id for job_id, update in updates.items() if update.changed}.union(broken)
    waiting = [job for job in cluster.jobs if is_waiting_for_nodes(job) and job.id not in excluded]
    queue_decision = QueueDecision({})
    with guard_rule(broken, NO_JOB, "schedule the queue"):
        queue_decision = decide_queue(_apply_updates(cluster, updates, broken), waiting, now)
    broken |= queue_decision.broken
    # Add the scheduler's results, the ledger's bookings and long pauses to the updates.
    updates |= _share_nodes(updates, broken, cluster, queue_decision, now, layout)
    decided_jobs = [job for job in cluster.jobs if job.id in updates]
    _add_bookings(decided_jobs, updates, broken, cluster, now, book_all)
    for job in decided_jobs:
        with guard_rule(broken, job.id, "watch this job for changes and pauses"):
            updates[job.id] = watch_pause(updates[job.id], now)
    deadlines = (update.job.look_again_at for update in updates.values())
    return ReconcilePlan(
        updates=tuple(updates[job.id] for job in decided_jobs),
        look_again_at=min((at for at in deadlines if at is not None), default=None),
        stray_removals=tuple(
            RemoveGroup(job_id, number) for job_id, number in sorted(cluster.orphaned_groups)
        ),
        broken=broken,
    )


def _only_waits(job: Job, cluster: ClusterView, now: float) -> bool:
    """Return whether only the scheduler can change a job, so that a long queue skips all rules."""
    return (
        not job.attempt
        and is_waiting_for_nodes(job)
        and not find_cost_stop(job, cluster.scheduler_config.projects, now)
    )


def _decide_each(
    cluster: ClusterView,
    orphaned: Collection[str],
    now: float,
    layout: StorageLayout,
) -> tuple[dict[str, JobUpdate], dict[str, str]]:
    """Apply the lifecycle rules to each job. Return the updates and the error messages, by job id.

    ``orphaned``: the ids of the jobs that have a stray group.
    """
    updates: dict[str, JobUpdate] = {}
    broken: dict[str, str] = {}
    victims = _find_victims(cluster.jobs, now)
    for job in cluster.jobs:
        key = (job.id, job.attempt)
        # A job with a stray group and no current one must wait until the stray group is removed. If
        # that removal has failed, show the user why the job is still pending.
        if job.id in orphaned and key not in cluster.groups:
            problem = _find_removal_problem(job, cluster)
            if problem is not None and job.state is JobState.PENDING:
                with guard_rule(broken, job.id, "explain why this job waits"):
                    updates[job.id] = inactive_jobs.wait_for_stray_group(
                        job, cluster.attempts.get(job.id), problem, now
                    )
        else:
            with guard_rule(broken, job.id, "decide what to do with this job"):
                if _only_waits(job, cluster, now):
                    continue
                imposed = _find_imposed_stop(job, cluster, victims, now)
                updates[job.id] = _decide_one_job(job, cluster, now, layout, imposed)
        if job.id in broken and job.stop_cause is StopCause.CANCEL:
            # A report may be the cause. Then the next pass ignores it, and the job can still save.
            view = cluster.groups.get(key)
            if view is None or view.report is None:
                with guard_rule(broken, job.id, "cancel this job"):
                    updates[job.id] = cancel_by_removal(job, cluster, now)
    return updates, broken


def _find_removal_problem(job: Job, cluster: ClusterView) -> str | None:
    """Return why a group of this job could not be removed, or None if no removal has failed."""
    for (job_id, _), problem in cluster.removal_problems.items():
        if job_id == job.id:
            return problem
    return None


def _add_bookings(
    jobs: Iterable[Job],
    updates: dict[str, JobUpdate],
    broken: dict[str, str],
    cluster: ClusterView,
    now: float,
    at_once: bool,
) -> None:
    """Add each job's new ledger time to its update in ``updates``, and errors to ``broken``.

    ``at_once``: also book the time of jobs without news. An update whose booking fails stays valid.
    """
    nodes = {node.id: node for node in cluster.nodes or ()}
    for job in jobs:
        with guard_rule(broken, job.id, "update this job's ledger"):
            view = cluster.groups.get((job.id, job.attempt))
            updates[job.id] = book_time(
                updates[job.id],
                job,
                cluster.attempts.get(job.id),
                view,
                nodes,
                now,
                at_once,
                cluster.idle_gpus.get(job.id, {}),
            )


def _find_imposed_stop(
    job: Job, cluster: ClusterView, victims: Collection[tuple[str, int]], now: float
) -> Stop | None:
    # A victim normally saves and ends by itself.
    if (job.id, job.attempt) in victims and has_overstayed(job, now):
        return Stop(StopCause.OVERSTAY)
    return find_cost_stop(job, cluster.scheduler_config.projects, now)


def _decide_one_job(
    job: Job, cluster: ClusterView, now: float, layout: StorageLayout, imposed: Stop | None
) -> JobUpdate:
    group_key = (job.id, job.attempt)
    attempt = cluster.attempts.get(job.id)
    # The job still waits for the jobs in its ``after``.
    if job.awaits and job.state is JobState.PENDING and job.stop is None:
        return inactive_jobs.decide_chained_job(job, cluster.awaited_jobs, now)
    view = cluster.groups.get(group_key)
    is_removed = group_key in cluster.removed_groups
    removal_problem = cluster.removal_problems.get(group_key)
    return transitions.decide_job(
        job,
        attempt,
        view,
        is_removed,
        now,
        layout,
        removal_problem,
        imposed,
        cluster.nodes_without_storage,
    )


def _find_victims(jobs: Iterable[Job], now: float) -> set[tuple[str, int]]:
    """Return (job id, attempt number) of the attempts that saved claims want to end by now.

    A claim is capacity that belongs to a waiting job. It binds once all jobs that must leave that
    capacity have trained for long enough to be preempted.
    """
    victims: set[tuple[str, int]] = set()
    for job in jobs:
        claim = job.scheduling.claim
        if claim and claim.binds and claim.due_at <= now:
            for eviction in claim.evictions:
                if eviction.remedy is EvictionKind.SUSPEND:
                    victims.add((eviction.job_id, eviction.attempt))
    return victims


def _apply_updates(
    cluster: ClusterView,
    updates: Mapping[str, JobUpdate],
    broken: Collection[str],
) -> ClusterView:
    """Return the cluster as the scheduler must see it after these updates.

    Only updates that leave a live attempt are applied, so an attempt that has just ended keeps its
    capacity until the next pass. The ``broken`` jobs are left out.
    """
    changed = ((update.job, update.attempt) for update in updates.values() if update.changed)
    with_live_attempt = {
        job.id: (job, attempt)
        for job, attempt in changed
        if attempt and attempt.state is not AttemptState.ENDED
    }
    jobs = tuple(
        with_live_attempt[job.id][0] if job.id in with_live_attempt else job
        for job in cluster.jobs
        if job.id not in broken
    )
    return replace(
        cluster,
        jobs=jobs,
        attempts=cluster.attempts
        | {job_id: attempt for job_id, (_, attempt) in with_live_attempt.items()},
    )


def _share_nodes(
    updates: Mapping[str, JobUpdate],
    broken: dict[str, str],
    cluster: ClusterView,
    queue_decision: QueueDecision,
    now: float,
    layout: StorageLayout,
) -> dict[str, JobUpdate]:
    """Return the scheduler's updates for waiting jobs, and for those that get or give up nodes."""
    changed = grant_nodes(updates, broken, cluster, queue_decision, now, layout)
    for job_id, answer in queue_decision.answers.items():
        job = queue_decision.jobs[job_id]
        if job_id not in updates and answer == inactive_jobs.saved_explanation(job):
            continue
        attempt = cluster.attempts.get(job_id)
        with guard_rule(broken, job_id, "schedule this job"):
            if isinstance(answer, JobPlacement):
                changed[job_id] = inactive_jobs.place_job(job, attempt, answer, now, layout)
            else:
                update = inactive_jobs.keep_waiting(job, attempt, answer, now)
                changed[job_id] = with_claim_event(update, job, queue_decision, now)
        if job_id not in changed:
            changed[job_id] = leave_queue(job, attempt, now)
    return changed


PAUSE_S = 60.0


def leave_queue(job: Job, attempt: Attempt | None, now: float) -> JobUpdate:
    """Pause a waiting job. Otherwise each plan would give it the nodes that others wait for."""
    decision = JobDecision(job, attempt, now)
    decision.set_job_state(
        JobState.PENDING,
        Reason.WAITING_FOR_NODES,
        f"an error in KeepStep keeps it from starting; it tries again every {PAUSE_S:g} s. "
        "Ask an operator to read the server's log",
        scheduling=replace(job.scheduling, claim=None, retry_at=now + PAUSE_S),
    )
    return decision.build_update()


def cancel_by_removal(job: Job, cluster: ClusterView, now: float) -> JobUpdate:
    """Remove the job's group without a final checkpoint, and end the job once that is gone."""
    attempt = cluster.attempts.get(job.id)
    decision = JobDecision(job, attempt, now)
    message = "cancelled without a final checkpoint, because of an error in KeepStep"
    if attempt is not None and attempt.state is not AttemptState.ENDED:
        key = (job.id, attempt.number)
        absence = cluster.groups[key].absence
        if absence and absence.out_of_reach and absence.over_in_s:  # its ranks may still run
            return decision.build_update()
        is_gone = key in cluster.removed_groups and absence is not None
        if not is_gone or job.state is not JobState.CANCELLING:
            decision.set_job_state(JobState.CANCELLING, Reason.STOPPING, message)
            decision.set_attempt_state(AttemptState.REMOVING, ended_at=attempt.ended_at or now)
            decision.add_action(RemoveGroup(*key))
            return decision.build_update()
        decision.set_attempt_state(AttemptState.ENDED)
    decision.set_job_state(JobState.CANCELLED, Reason.CANCELLED, message, ended_at=now)
    return decision.build_update()
