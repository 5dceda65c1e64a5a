"""Write statements: updates guarded by a job's version, inserts that skip existing rows, upserts.

Statements that every reconciler pass runs are cached, because building one takes longer than
running it.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import Any

from sqlalchemy import Connection, Table, and_, bindparam, insert, or_, update
from sqlalchemy.dialects import postgresql, sqlite

from orchestrator.database.rows import encode_row, escape_for_text_column
from orchestrator.database.tables import CHECKPOINTS, EVENTS, JOBS, LABELS, REFERENCES, SECRETS
from orchestrator.errors import VersionConflictError
from orchestrator.jobs.model.entities import Job, JobEvent
from orchestrator.jobs.model.references import DataReference
from workers.contract.messages import CheckpointCheck


def guarded_update(connection: Connection, job: Job, names: Sequence[str]) -> Job:
    """Write the columns ``names`` if the job's version has not changed since it was read.

    Raises VersionConflictError if it has.
    """
    updated = connection.execute(build_guarded_update(tuple(names)), guarded_values(job, names))
    if updated.rowcount == 0:
        raise VersionConflictError(f"job {job.id} has changed since version {job.version}")
    return replace(job, version=job.version + 1)


def guarded_values(job: Job, names: Sequence[str]) -> dict[str, Any]:
    """Return the parameters of an UPDATE of a job's columns ``names`` and its version.

    The statement comes from ``build_guarded_update``. Its parameters "job" and "read" select the
    row by its id and by the version that was read, so a job that has changed since is left alone.
    """
    return encode_row(JOBS, job, names) | {
        "version": job.version + 1,
        "job": job.id,
        "read": job.version,
    }


@cache
def build_guarded_update(names: tuple[str, ...]) -> Any:
    """Return an UPDATE of a job's version and its columns ``names``, with optimistic locking.

    It matches the row only if its version is still the one that was read (the parameter "read").
    All values are parameters, so the statement can update many jobs at once.
    """
    changes = {name: bindparam(name, type_=JOBS.c[name].type) for name in (*names, "version")}
    return (
        update(JOBS)
        .where(JOBS.c.id == bindparam("job"), JOBS.c.version == bindparam("read"))
        .values(changes)
    )


def insert_job(
    connection: Connection,
    job: Job,
    event: JobEvent,
    sealed: str | None,
    references: Iterable[DataReference],
) -> None:
    """Insert a new job with its labels, its first event and its encrypted (``sealed``) secrets.

    ``references`` are the checkpoints, outputs and bundles that the job needs.
    """
    connection.execute(insert(JOBS), encode_row(JOBS, job))
    insert_references(connection, job.id, references)
    if sealed is not None:
        connection.execute(insert(SECRETS), {"job_id": job.id, "sealed": sealed})
    if job.spec.labels:
        labels = [
            {"job_id": job.id, "key": key, "value": label} for key, label in job.spec.labels.items()
        ]
        connection.execute(insert(LABELS), labels)
    insert_events(connection, job, [event])


def insert_references(
    connection: Connection, job_id: str, references: Iterable[DataReference]
) -> None:
    rows = [encode_row(REFERENCES, reference) | {"job_id": job_id} for reference in set(references)]
    if rows:
        connection.execute(insert(REFERENCES), rows)


def insert_events(connection: Connection, job: Job, events: Sequence[JobEvent]) -> None:
    """Add the events that are not stored yet.

    A job's workers may report an event twice, so its source and its sequence number identify it.
    The caller must have updated the job's row. That row lock gives the events their ids in commit
    order.
    """
    insert_new(
        connection,
        EVENTS,
        [encode_row(EVENTS, event) for event in events],
        ("job_id", "source", "source_seq"),
    )


def record_check(connection: Connection, job_id: str, check: CheckpointCheck) -> None:
    """Save the result of a checkpoint verification unless a later one is known."""
    has_older_result = or_(
        CHECKPOINTS.c.verified_at.is_(None), CHECKPOINTS.c.verified_at < check.at
    )
    is_checkpoint = (
        CHECKPOINTS.c.job_id == escape_for_text_column(job_id),
        CHECKPOINTS.c.url == escape_for_text_column(check.url),
    )
    connection.execute(
        update(CHECKPOINTS)
        .where(*is_checkpoint, has_older_result)
        .values(verified_at=check.at, problem=escape_for_text_column(check.problem))
    )


def _insert_into(dialect: str, table: Table) -> Any:
    # SQLAlchemy's generic insert lacks ON CONFLICT.
    return (sqlite if dialect == "sqlite" else postgresql).insert(table)


def insert_new(
    connection: Connection, table: Table, rows: Sequence[Mapping[str, Any]], unique: Sequence[str]
) -> bool:
    """Insert the rows whose ``unique`` columns are new. Return False if any row existed already."""
    statement = _build_insert(connection.dialect.name, table, tuple(unique))
    written = [connection.execute(statement, columns).first() is not None for columns in rows]
    return all(written)


@cache
def _build_insert(dialect: str, table: Table, unique: tuple[str, ...]) -> Any:
    # RETURNING shows whether a row was inserted; some drivers report a wrong row count.
    return (
        _insert_into(dialect, table)
        .on_conflict_do_nothing(index_elements=unique)
        .returning(table.c[unique[0]])
    )


def upsert(
    connection: Connection, table: Table, rows: Sequence[Mapping[str, Any]], unique: Sequence[str]
) -> None:
    """Insert rows, or update those whose ``unique`` columns exist. All need the same keys."""
    if rows:
        connection.execute(
            _build_upsert(connection.dialect.name, table, tuple(rows[0]), tuple(unique)), rows
        )


@cache
def _build_upsert(
    dialect: str, table: Table, names: tuple[str, ...], unique: tuple[str, ...]
) -> Any:
    statement = _insert_into(dialect, table)
    changes = {name: statement.excluded[name] for name in names if name not in unique}
    return statement.on_conflict_do_update(index_elements=unique, set_=changes)


def flag_abandoned(connection: Connection, job: Job) -> None:
    """Mark the checkpoints that the job's rollbacks have abandoned as ruined.

    A rollback returns to ``good_step``. It abandons the later steps that its generation (one start
    of all ranks) or an earlier one has made. Later generations train those steps again, so their
    checkpoints stay valid.
    """
    column = CHECKPOINTS.c
    abandoned = [
        and_(column.step > rollback.good_step, column.generation <= rollback.generation)
        for rollback in job.protection.rollbacks
    ]
    if abandoned:
        connection.execute(
            update(CHECKPOINTS)
            .where(column.job_id == job.id, ~column.ruined, or_(*abandoned))
            .values(ruined=True)
        )
