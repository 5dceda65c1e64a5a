"""Records the state of all jobs before ``keepstep down`` ends their cluster.

Jobs that have just finished keep their result, so they do not run again. The others are marked as taken down, which does not count as a
failure.
"""

from __future__ import annotations

import time
from contextlib import suppress

from orchestrator.core.actions import JobStep
from orchestrator.core.group_spec import Roots
from orchestrator.core.lifecycle import taken_down
from orchestrator.core.model import Attempt, GroupView, Job, Presence, World
from orchestrator.core.plan import plan
from orchestrator.core.states import AttemptState
from orchestrator.errors import Conflict, Unavailable
from orchestrator.ports import Clock, Groups, Store

RESPONSE_S = 15.0  # for all groups to report; a coordinator may be restarting
POLL_INTERVAL_S = 0.25


def live(store: Store) -> tuple[tuple[Job, ...], dict[str, Attempt]]:
    """Return jobs with running groups, and all newest attempts by job id. Raises Unavailable."""
    jobs, attempts = store.open_jobs()
    over = (AttemptState.REMOVING, AttemptState.ENDED)
    return tuple(job for job in jobs if job.id in attempts and attempts[job.id].state not in over), attempts


def save_reports(store: Store, groups: Groups, fence: int, clock: Clock, roots: Roots) -> bool:
    """Save the groups' last reports. Return False if some groups did not respond in time. Raises Unavailable if the database does not."""
    deadline = time.monotonic() + RESPONSE_S
    while not (complete := _save_once(store, groups, fence, clock.now(), roots)) and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S)
    return complete


def _save_once(store: Store, groups: Groups, fence: int, now: float, roots: Roots) -> bool:
    jobs, attempts = live(store)
    try:
        views = groups.observe([(job.id, job.attempt) for job in jobs], None)
    except Unavailable:
        return False
    steps = plan(World(jobs, attempts, views, nodes=None), now, roots, book_all=True).steps
    try:
        for step in steps:
            store.save_step(step, fence)
    except Conflict:  # a user has just changed the job
        return False
    return all(_reported(step, views[step.job.id, step.job.attempt]) for step in steps)


def _reported(step: JobStep, view: GroupView) -> bool:
    """Return whether waiting longer is pointless. If all ranks have exited with 0, the group is about to report its result."""
    if view.presence is Presence.ABSENT or step.attempt is None or step.attempt.outcome is not None:
        return True
    return step.job.unreachable_since is None and not step.attempt.all_left


def mark(store: Store, fence: int, clock: Clock) -> list[Job]:
    """Mark all jobs that still run as taken down, and return them. Raises Unavailable."""
    jobs, attempts = live(store)
    marked = []
    for job in jobs:
        step = taken_down(job, attempts[job.id], clock.now())
        if step is not None:
            with suppress(Conflict):  # a user has just cancelled it
                marked.append(store.save_step(step, fence))
    return marked
