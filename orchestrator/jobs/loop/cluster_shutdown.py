"""Stops all jobs, as a suspend does, before ``keepstep down`` ends their cluster.

Jobs that have just finished keep their result, so they do not run again. The others save their
newest state and are marked as taken down, which does not count as a failure.

``fence`` comes from the lease that the caller has taken from the server.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from orchestrator.clock import WallClock
from orchestrator.cluster.backends import GroupBackend
from orchestrator.errors import Unavailable, VersionConflictError
from orchestrator.jobs.model.actions import AssignGroup, JobUpdate
from orchestrator.jobs.model.entities import Attempt, ClusterView, GroupPresence, GroupView, Job
from orchestrator.jobs.model.states import AttemptState
from orchestrator.jobs.rules.lifecycle.group_spec import StorageLayout
from orchestrator.jobs.rules.lifecycle.report_validation import validate_views
from orchestrator.jobs.rules.lifecycle.stopping import (
    END_MARGIN_S,
    begin_takedown,
    job_grace_s,
    record_takedown,
)
from orchestrator.jobs.rules.plan import plan_jobs
from orchestrator.jobs.store.sql_store import SqlStore
from workers.contract.group_spec import Assignment
from workers.contract.secrets import Secrets
from workers.policy.final_checkpoint import SAVE_STALL_S

RESPONSE_S = 15.0  # for a group to report; its coordinator may be restarting
POLL_INTERVAL_S = 0.25


def list_live_jobs(store: SqlStore) -> tuple[tuple[Job, ...], dict[str, Attempt]]:
    """Return jobs with running groups, and all newest attempts by job id. Raises Unavailable."""
    jobs, attempts = store.open_jobs()
    ended_states = (AttemptState.REMOVING, AttemptState.ENDED)
    live_jobs = tuple(
        job for job in jobs if job.id in attempts and attempts[job.id].state not in ended_states
    )
    return live_jobs, attempts


def stop_jobs(
    store: SqlStore,
    groups: GroupBackend,
    fence: int,
    clock: WallClock,
    layout: StorageLayout,
    save: bool,
    sleep: Callable[[float], None],
) -> bool:
    """Poll the running groups before the cluster ends, and store their last reports.

    ``save``: first let them write their newest state to storage and end. Return False if some
    groups did not respond or end in time. Raises Unavailable if the database does not respond.
    """
    jobs, attempts = list_live_jobs(store)
    # Mark the attempts as being taken down. The passes below then ask their groups to end.
    if save:
        _save_updates(
            store, fence, [begin_takedown(job, attempts[job.id], clock.now()) for job in jobs]
        )
    # To save, a group needs the grace period of its ranks, and time for a final checkpoint.
    grace_s = max((job_grace_s(job, attempts[job.id]) for job in jobs), default=0.0)
    last_response_at = clock.now()
    limit_s = grace_s + SAVE_STALL_S + END_MARGIN_S if save else RESPONSE_S
    deadline = last_response_at + limit_s
    # Give up at the deadline, or once no group has responded for RESPONSE_S.
    while clock.now() < min(deadline, last_response_at + RESPONSE_S):
        awaited = _decide_once(store, groups, fence, clock.now(), layout, save)
        if not awaited:
            return True
        for report in filter(None, (view.report for view in awaited)):
            if save and report.save_idle_s is not None:  # a save that progresses has no deadline
                deadline = max(deadline, clock.now() - report.save_idle_s + limit_s)
        if any(view.presence is GroupPresence.PRESENT for view in awaited):
            last_response_at = clock.now()
        sleep(POLL_INTERVAL_S)
    return False


def _decide_once(
    store: SqlStore, groups: GroupBackend, fence: int, now: float, layout: StorageLayout, save: bool
) -> list[GroupView]:
    """Make one pass of the control loop that starts nothing, and only ends groups.

    Return the view of each group that is worth waiting for, so an empty list means that we are
    done. A failed pass returns an UNKNOWN one, so that the caller tries again.
    """
    jobs, attempts = list_live_jobs(store)
    try:
        views = groups.observe([(job.id, job.attempt) for job in jobs], None)
    except Unavailable:
        return [GroupView(GroupPresence.UNKNOWN)]
    # Reports come from the jobs, so check them before the rules use them.
    views = validate_views(views, jobs, attempts, layout.folder_of, now)
    cluster = ClusterView(jobs, attempts, views, nodes=None)  # without nodes, no job is placed
    # ``book_all`` saves the time of each attempt to the ledger now, because no later pass may come.
    updates = plan_jobs(cluster, now, layout, book_all=True).updates
    try:
        for update in updates:
            store.save_update(update, fence)
    except VersionConflictError:  # a user has just changed the job
        return [GroupView(GroupPresence.UNKNOWN)]
    awaited = []
    for update in updates:
        for action in update.actions:
            if save and isinstance(action, AssignGroup):
                with suppress(Unavailable):  # the next pass asks again
                    groups.assign(action.spec, _without_wait(action.assignment), Secrets(), fence)
        view = views[update.job.id, update.job.attempt]
        if _is_awaited(update, view, save):
            awaited.append(view)
    return awaited


def _without_wait(assignment: Assignment) -> Assignment:
    """Return an assignment that ends a group without a wait for storage, as its cluster stops."""
    assert assignment.end is not None  # a plan without nodes makes no other assignment
    return Assignment(end=replace(assignment.end, will_resume=False))


def _is_awaited(update: JobUpdate, view: GroupView, save: bool) -> bool:
    """Return whether the shutdown should wait for another report of this group.

    ``save``: all groups were told to save their state and end. Otherwise we wait only for a group
    that has not responded, or whose ranks have all exited with 0, so that its result is near.
    """
    # A group that is gone, or is already being removed, has nothing more to report.
    if (
        view.presence is GroupPresence.ABSENT
        or update.attempt is None
        or update.attempt.state is AttemptState.REMOVING
    ):
        return False
    return (
        save or update.job.unreachable_since is not None or update.attempt.have_all_ranks_succeeded
    )


def mark_taken_down(store: SqlStore, fence: int, clock: WallClock) -> list[Job]:
    """Mark all jobs that have not finished as taken down, and return them. Raises Unavailable."""
    jobs, attempts = store.open_jobs()
    updates = [record_takedown(job, attempts.get(job.id), clock.now()) for job in jobs]
    return _save_updates(store, fence, updates)


def _save_updates(store: SqlStore, fence: int, updates: list[JobUpdate | None]) -> list[Job]:
    """Save the updates that are not None, and return the jobs that were saved."""
    saved = []
    for update in filter(None, updates):
        with suppress(VersionConflictError):  # a user has just cancelled it
            saved.append(store.save_update(update, fence))
    return saved
