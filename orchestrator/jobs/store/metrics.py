"""Reads the figures over all jobs for ``/metrics``."""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy import (
    Engine,
    func,
    select,
)

from keepstep.protocol.reasons import Reason
from orchestrator.database.engine import read_transaction
from orchestrator.database.tables import (
    ATTEMPTS,
    CHECKPOINTS,
    JOBS,
)
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.insights.metrics import JobMetrics

_NEWEST_ATTEMPT = (ATTEMPTS.c.job_id == JOBS.c.id) & (ATTEMPTS.c.number == JOBS.c.attempt)
_WAITING = (
    select(JOBS.c.created_at, JOBS.c.resumed_at, ATTEMPTS.c.ended_at)
    .outerjoin_from(JOBS, ATTEMPTS, _NEWEST_ATTEMPT)
    .where(
        JOBS.c.state == JobState.PENDING.value,
        JOBS.c.reason != Reason.WAITING_FOR_JOB.value,
    )
)
_STATES = select(JOBS.c.state, func.count()).group_by(JOBS.c.state)
_LAST_INTACT_AT = select(func.max(CHECKPOINTS.c.committed_at)).where(
    CHECKPOINTS.c.job_id == JOBS.c.id, CHECKPOINTS.c.problem.is_(None)
)
_TRAINING = (
    select(JOBS.c.id, ATTEMPTS.c.created_at, _LAST_INTACT_AT.scalar_subquery())
    .join_from(JOBS, ATTEMPTS, _NEWEST_ATTEMPT)
    .where(
        JOBS.c.state.in_([JobState.RUNNING.value, JobState.RECOVERING.value]),
        JOBS.c.best_step.is_not(None),
    )
)


def read_job_metrics(engine: Engine) -> JobMetrics:
    """Return all figures, read in one transaction. Raises Unavailable."""
    unreachable = select(func.count(JOBS.c.unreachable_since))
    with read_transaction(engine) as connection:
        jobs_by_state: dict[str, int] = dict(connection.execute(_STATES).tuples().all())
        return JobMetrics(
            jobs={state: jobs_by_state.get(state, 0) for state in JobState},
            unreachable=connection.execute(unreachable).scalar_one(),
            checkpoints=connection.execute(select(func.count(CHECKPOINTS.c.id))).scalar_one(),
            # A pending job has waited since its submit, its resume or its last attempt's end.
            waiting_since=min(map(_latest_time, connection.execute(_WAITING)), default=None),
            checkpointed_at={
                job_id: _latest_time(times) for job_id, *times in connection.execute(_TRAINING)
            },
        )


def _latest_time(times: Sequence[float | None]) -> float:
    return max(at for at in times if at is not None)
