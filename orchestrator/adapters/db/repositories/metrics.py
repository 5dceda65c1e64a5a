"""Figures over all jobs for ``/metrics``, computed in SQL.

Counters must never fall, so ``archive_job_metrics`` saves the share of a job before its rows are
deleted.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from sqlalchemy import (
    ColumnElement,
    Connection,
    Double,
    Engine,
    Select,
    Subquery,
    case,
    func,
    insert,
    select,
    union_all,
)

from keepstep.protocol.reasons import Reason
from orchestrator.adapters.db.engine import read_transaction
from orchestrator.adapters.db.tables import (
    ATTEMPTS,
    CHECKPOINTS,
    INCIDENTS,
    JOBS,
    PAST_FAILURES,
    PAST_JOBS,
)
from orchestrator.core.insights.metrics import RECOVERY_S, WAIT_S, DurationHistogram, JobMetrics
from orchestrator.core.model.states import JobState

_WAITS = (
    select(
        (ATTEMPTS.c.created_at - JOBS.c.created_at).label("queue_wait"),
        (JOBS.c.started_at - JOBS.c.created_at).label("start"),
    )
    .select_from(JOBS)
    .outerjoin(ATTEMPTS, (ATTEMPTS.c.job_id == JOBS.c.id) & (ATTEMPTS.c.number == 1))
    .where(JOBS.c.kind == "job")
)
_FAILURES = select(
    INCIDENTS.c.cause, INCIDENTS.c.kind, INCIDENTS.c.recovery_seconds, INCIDENTS.c.lost_steps
).where(INCIDENTS.c.drill.is_(None))
_NEWEST_ATTEMPT = (ATTEMPTS.c.job_id == JOBS.c.id) & (ATTEMPTS.c.number == JOBS.c.attempt)
_WAITING = (
    select(JOBS.c.created_at, JOBS.c.resumed_at, ATTEMPTS.c.ended_at)
    .outerjoin_from(JOBS, ATTEMPTS, _NEWEST_ATTEMPT)
    .where(
        JOBS.c.state == JobState.PENDING.value,
        JOBS.c.kind == "job",
        JOBS.c.reason != Reason.WAITING_FOR_JOB.value,
    )
)
_STATES = select(JOBS.c.state, func.count()).where(JOBS.c.kind == "job").group_by(JOBS.c.state)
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


def archive_job_metrics(connection: Connection, job_id: str) -> None:
    """Save what a job added to the counters. Call it just before the job is deleted."""
    waits = _WAITS.where(JOBS.c.id == job_id)
    failures = _FAILURES.where(INCIDENTS.c.job_id == job_id)
    connection.execute(insert(PAST_JOBS).from_select(["queue_wait", "start"], waits))
    connection.execute(
        insert(PAST_FAILURES).from_select(
            ["cause", "kind", "recovery_seconds", "lost_steps"], failures
        )
    )


def read_job_metrics(engine: Engine) -> JobMetrics:
    """Return all figures, read in one transaction so that they are consistent.

    Raises Unavailable.
    """
    # Counters and histograms include deleted jobs, whose shares are in the PAST_ tables.
    waits = _with_deleted(_WAITS, select(PAST_JOBS.c.queue_wait, PAST_JOBS.c.start)).c
    past = PAST_FAILURES.c
    past_failures = select(past.cause, past.kind, past.recovery_seconds, past.lost_steps)
    failures = _with_deleted(_FAILURES, past_failures).c
    recoveries_by_cause = (
        select(
            failures.cause,
            func.sum(failures.lost_steps.cast(Double)),  # in SQLite, integers can overflow
            *_build_histogram_columns(failures.recovery_seconds, RECOVERY_S),
        )
        .where(failures.recovery_seconds.is_not(None))
        .group_by(failures.cause)
    )
    failure_counts = select(failures.cause, failures.kind, func.count()).group_by(
        failures.cause, failures.kind
    )
    unreachable_jobs = (
        select(func.count()).select_from(JOBS).where(JOBS.c.unreachable_since.is_not(None))
    )
    with read_transaction(engine) as connection:
        jobs_by_state = {state: int(count) for state, count in connection.execute(_STATES)}
        recoveries = connection.execute(recoveries_by_cause).all()
        return JobMetrics(
            jobs={state: jobs_by_state.get(state, 0) for state in JobState},
            unreachable=_count(connection, unreachable_jobs),
            queue_wait=_read_wait_histogram(connection, waits.queue_wait),
            start=_read_wait_histogram(connection, waits.start),
            recovery={
                cause: _decode_histogram(RECOVERY_S, columns) for cause, _, *columns in recoveries
            },
            lost_steps={cause: int(lost or 0) for cause, lost, *_ in recoveries},
            failures={
                (cause, kind): count for cause, kind, count in connection.execute(failure_counts)
            },
            checkpoints=_count(connection, select(func.count()).select_from(CHECKPOINTS)),
            # A pending job has waited since its submit, its resume or its last attempt's end,
            # whichever came last.
            waiting_since=min(
                (_latest_time(times) for times in connection.execute(_WAITING)), default=None
            ),
            # For each training job: its newest intact checkpoint, or its attempt's start if that is
            # later.
            checkpointed_at={
                job_id: _latest_time(times) for job_id, *times in connection.execute(_TRAINING)
            },
        )


def _read_wait_histogram(connection: Connection, wait_s: ColumnElement[Any]) -> DurationHistogram:
    columns = connection.execute(select(*_build_histogram_columns(wait_s, WAIT_S))).one()
    return _decode_histogram(WAIT_S, columns)


def _latest_time(times: Sequence[float | None]) -> float:
    return max(at for at in times if at is not None)


def _with_deleted(present: Select[Any], deleted: Select[Any]) -> Subquery:
    return union_all(present, deleted).subquery()


def _count(connection: Connection, query: Select[Any]) -> int:
    return int(connection.execute(query).scalar_one())


def _build_histogram_columns(
    value: ColumnElement[Any], bounds: Sequence[float]
) -> list[ColumnElement[Any]]:
    """Return the SQL columns of a histogram over the values that are not null.

    These are their count, their sum, and the count up to each bound.
    """
    return [
        func.count(value),
        func.sum(value),
        *(func.sum(case((value <= bound, 1), else_=0)) for bound in bounds),
    ]


def _decode_histogram(bounds: tuple[float, ...], columns: Sequence[Any]) -> DurationHistogram:
    """Return the histogram in a row of ``_build_histogram_columns``. Empty sums are null."""
    count, total, *within = columns
    return DurationHistogram(
        bounds, tuple(int(n or 0) for n in within), int(count), float(total or 0.0)
    )
