"""Reads the jobs that the reconciler handles, but fetches only the rows that have changed.

Invariant: each write to such a job or to its attempts raises the job's ``version``.
"""

import logging
from collections.abc import Sequence
from operator import attrgetter
from typing import Any, NamedTuple

from sqlalchemy import Connection, Engine, Text, and_, bindparam, func, select, union_all

from orchestrator.database.engine import snapshot_transaction
from orchestrator.database.rows import decode_row, name_columns
from orchestrator.database.tables import ATTEMPTS, JOBS
from orchestrator.errors import UnreadableRecordError
from orchestrator.jobs.model.entities import Attempt, Job
from orchestrator.jobs.model.states import AttemptState
from orchestrator.jobs.store.queries import OPEN_STATES

_log = logging.getLogger(__name__)
BATCH = 1000  # ids in a statement

_LIVE_STATES = [state.value for state in AttemptState if state is not AttemptState.ENDED]
_KEY = JOBS.c.id + " " + JOBS.c.version.cast(Text)
_KEYS = select(_KEY.label("key"))
_OPEN_KEYS = union_all(
    _KEYS.where(JOBS.c.state.in_(OPEN_STATES)),
    # The group of a final job may still have to be removed.
    _KEYS.where(JOBS.c.id.in_(select(ATTEMPTS.c.job_id).where(ATTEMPTS.c.state.in_(_LIVE_STATES)))),
).subquery()
# One text, because SQLite gives up the interpreter lock for each row.
_LISTING = select(func.aggregate_strings(_OPEN_KEYS.c.key, ","))
_ROWS = (
    select(JOBS, ATTEMPTS)
    .join(
        ATTEMPTS,
        and_(ATTEMPTS.c.job_id == JOBS.c.id, ATTEMPTS.c.number == JOBS.c.attempt),
        isouter=True,
    )
    .where(JOBS.c.id.in_(bindparam("ids", expanding=True)))
)


class _OpenJob(NamedTuple):
    job: Job
    attempt: Attempt | None  # its newest


class OpenJobCache:
    """Keeps the decoded rows by "ID VERSION". Thread-safe, because a read replaces all of them."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._rows: dict[str, _OpenJob | None] = {}  # None: it was unreadable

    def read(self) -> tuple[list[Job], dict[str, Attempt]]:
        """Return the jobs, oldest first, and their newest attempts by job id."""
        cached = self._rows
        with snapshot_transaction(self._engine) as connection:
            listing = connection.scalar(_LISTING)
            rows = {key: cached.get(key) for key in listing.split(",")} if listing else {}
            missing = {key.partition(" ")[0]: key for key, row in rows.items() if row is None}
            fetched = _fetch_rows(connection, list(missing))
        for columns in fetched:
            key = missing[columns[0]]
            try:
                rows[key] = _decode_row(columns)
            except UnreadableRecordError as error:
                if key not in cached:
                    _log.exception(
                        "%s; KeepStep ignores this job until the record is repaired",
                        error,
                        extra={"job": error.job_id},
                    )
        self._rows = rows
        readable = [row for row in rows.values() if row]
        jobs = sorted((row.job for row in readable), key=attrgetter("created_at", "id"))
        return jobs, {row.job.id: row.attempt for row in readable if row.attempt}


def _fetch_rows(connection: Connection, ids: Sequence[str]) -> list[Any]:
    batches = (ids[first : first + BATCH] for first in range(0, len(ids), BATCH))
    return [
        columns for batch in batches for columns in connection.execute(_ROWS, {"ids": batch}).all()
    ]


def _decode_row(columns: Sequence[Any]) -> _OpenJob:
    """Return the job and the attempt in a row of ``_ROWS``. Raises UnreadableRecordError."""
    job_width = len(JOBS.columns)
    job = decode_row(Job, JOBS, name_columns(JOBS, columns[:job_width]))
    if columns[job_width] is None:  # the outer join found no attempt
        return _OpenJob(job, None)
    return _OpenJob(job, decode_row(Attempt, ATTEMPTS, name_columns(ATTEMPTS, columns[job_width:])))
