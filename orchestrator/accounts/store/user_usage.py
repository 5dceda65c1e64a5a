"""Counts a user's waiting jobs and stored bytes, for ``UserLimits``."""

from __future__ import annotations

from sqlalchemy import Connection, Double, cast, func, select

from orchestrator.accounts.rules.user_limits import UserLimits
from orchestrator.database.tables import CHECKPOINTS, JOBS, USERS
from orchestrator.errors import RefusedError
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState

_WAITING = (JobState.PENDING.value, JobState.SUSPENDED.value)


def enforce_user_limits(connection: Connection, job: Job, limits: UserLimits) -> None:
    """Raise RefusedError ``too_many_jobs`` or ``storage_limit`` if the user may add no such job."""
    # Lock the user, so that concurrent submits see each other.
    connection.execute(select(USERS.c.name).filter_by(name=job.user).with_for_update())
    problem = limits.explain_full_queue(job.user, _count_waiting_jobs(connection, job.user))
    if problem:
        raise RefusedError("too_many_jobs", problem)
    problem = limits.explain_full_storage(job.user, _sum_stored_bytes(connection, job.user))
    if problem:
        raise RefusedError("storage_limit", problem)


def _count_waiting_jobs(connection: Connection, user: str) -> int:
    query = select(func.count()).where(JOBS.c.user == user, JOBS.c.state.in_(_WAITING))
    return connection.execute(query).scalar_one()


def _sum_stored_bytes(connection: Connection, user: str) -> float:
    """Return the bytes of a user's checkpoints."""
    # The jobs themselves report the sizes of checkpoints, so we cannot trust those. Add them as
    # floats, because a sum of integers could overflow, and leave out negative ones.
    reported = cast(CHECKPOINTS.c.bytes, Double)
    checkpoint_bytes = (
        select(func.sum(reported))
        .join_from(JOBS, CHECKPOINTS)
        .where(JOBS.c.user == user, reported > 0)
    )
    return float(connection.scalar(checkpoint_bytes) or 0)
