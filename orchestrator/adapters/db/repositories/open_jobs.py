"""Reads the jobs that the reconciler handles, but fetches only the rows that have changed.

Each job that is not final has a stamp: a random number that a database trigger renews at each write
to the job or its attempts. Each read compares all stamps with the cached ones. So neither the
writer nor the order of commits matters. Stamps are random, so a restored database cannot repeat one
for another content, as it can with a version.

An "unstamped" job is final, but the reconciler must still remove the group (the Ray actors) of its
last attempt.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any

from sqlalchemy import Connection, Engine, Text, and_, bindparam, exists, func, select

from orchestrator.adapters.db.engine import snapshot_transaction
from orchestrator.adapters.db.results import name_columns
from orchestrator.adapters.db.rows import decode_row
from orchestrator.adapters.db.tables import ATTEMPTS, JOB_STAMPS, JOBS
from orchestrator.core.model.entities import Attempt, Job
from orchestrator.core.model.states import AttemptState, DesiredJobState, JobState
from orchestrator.errors import UnreadableRecordError

_log = logging.getLogger(__name__)
BATCH = 1000  # ids in a statement

# One text each, because SQLite gives up the interpreter lock for each row.
_STAMPS = select(
    func.aggregate_strings(JOB_STAMPS.c.job_id + " " + JOB_STAMPS.c.stamp.cast(Text), ",")
)
_ENDED_WITH_GROUP = select(func.aggregate_strings(ATTEMPTS.c.job_id, ",")).where(
    ATTEMPTS.c.state.in_(
        [state.value for state in AttemptState if state is not AttemptState.ENDED]
    ),
    ~exists().where(JOB_STAMPS.c.job_id == ATTEMPTS.c.job_id),
)
_LISTING = select(_STAMPS.scalar_subquery(), _ENDED_WITH_GROUP.scalar_subquery())
# Thousands of members may wait at a rung, and the reconciler has nothing to do for them.
_RESTS_AT_RUNG = and_(
    JOBS.c.state == JobState.SUSPENDED.value,
    JOBS.c.desired != DesiredJobState.CANCEL.value,
    JOBS.c.stop_at.is_not(None),
    func.coalesce(JOBS.c.step, 0) >= JOBS.c.stop_at,
)
# With kind = 'job', SQLite would go through that index.
_IS_SET = JOBS.c.kind.in_(("sweep", "study"))
_ROWS = (
    select(JOBS, ATTEMPTS)
    .join(
        ATTEMPTS,
        and_(ATTEMPTS.c.job_id == JOBS.c.id, ATTEMPTS.c.number == JOBS.c.attempt),
        isouter=True,
    )
    .where(JOBS.c.id.in_(bindparam("ids", expanding=True)), ~_IS_SET, ~_RESTS_AT_RUNG)
)


@dataclass(frozen=True)
class _CachedJobs:
    """One moment of the database.

    ``stamps``: each is "ID STAMP". ``unstamped``: ids of final jobs whose group is not removed yet.
    """

    stamps_text: str | None = None  # as the database returned them, for a fast comparison
    stamps: frozenset[str] = frozenset()
    unstamped: frozenset[str] = frozenset()
    jobs: dict[str, Job] = field(default_factory=dict)  # oldest first
    attempts: dict[str, Attempt] = field(default_factory=dict)


class OpenJobCache:
    """Caches the reconciler's jobs, and fetches only the rows that have changed.

    Thread-safe, because a read replaces the whole cache, and can start from any earlier one.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._cache = _CachedJobs()

    def read(self) -> tuple[list[Job], dict[str, Attempt]]:
        """Return the jobs, oldest first, and their newest attempts.

        Unchanged ones are the same objects as before.
        """
        cache = self._cache
        with snapshot_transaction(self._engine) as connection:
            stamps_text, unstamped_text = connection.execute(_LISTING).one()
            stamps = cache.stamps
            changed_ids = set()
            if stamps_text != cache.stamps_text:
                stamps = _split_commas(stamps_text)
                # Each entry is "ID STAMP". One that is only in one of the sets belongs to a new,
                # changed or ended job.
                changed_ids = {stamp.partition(" ")[0] for stamp in stamps ^ cache.stamps}
            # A job without a stamp cannot show that it has changed, so always read it. Also read
            # those that were unstamped last time, so that they leave the cache.
            unstamped = _split_commas(unstamped_text)
            changed_ids |= unstamped | cache.unstamped
            rows = _fetch_rows(connection, sorted(changed_ids))
        if changed_ids:
            jobs, attempts = _merge_changes(cache, changed_ids, unstamped, rows)
            cache = _CachedJobs(stamps_text, stamps, unstamped, jobs, attempts)
            self._cache = cache
        return list(cache.jobs.values()), dict(cache.attempts)


def _split_commas(text: str | None) -> frozenset[str]:
    return frozenset(text.split(",") if text else ())


def _fetch_rows(connection: Connection, ids: Sequence[str]) -> list[Any]:
    batches = (ids[first : first + BATCH] for first in range(0, len(ids), BATCH))
    return [
        columns for batch in batches for columns in connection.execute(_ROWS, {"ids": batch}).all()
    ]


def _merge_changes(
    cache: _CachedJobs, changed_ids: set[str], unstamped: frozenset[str], rows: Sequence[Any]
) -> tuple[dict[str, Job], dict[str, Attempt]]:
    """Return the cached jobs, oldest first, and their attempts, updated with fresh ``rows``.

    A changed job leaves the cache if it has no row, or if it is final and its group is removed.
    """
    jobs = dict(cache.jobs)
    # Assume that every changed job leaves, and take it off this list when its row keeps it.
    leaving_ids = set(changed_ids)
    attempts = {
        job_id: attempt for job_id, attempt in cache.attempts.items() if job_id not in changed_ids
    }
    is_sorted = True
    for job, attempt in filter(None, map(_decode_job_and_attempt, rows)):
        if job.state.final and job.id not in unstamped:
            continue
        # Replacing a job keeps the order of the dict. A new one may belong anywhere.
        is_sorted = is_sorted and job.id in jobs and jobs[job.id].created_at == job.created_at
        jobs[job.id] = job
        leaving_ids.remove(job.id)
        if attempt is not None:
            attempts[job.id] = attempt
    for job_id in leaving_ids:
        jobs.pop(job_id, None)
    if not is_sorted:
        jobs = {job.id: job for job in sorted(jobs.values(), key=attrgetter("created_at", "id"))}
    return jobs, {job_id: attempts[job_id] for job_id in jobs if job_id in attempts}


def _decode_job_and_attempt(columns: Sequence[Any]) -> tuple[Job, Attempt | None] | None:
    """Return the job in a row of ``_ROWS`` and its newest attempt; None if they are unreadable."""
    job_width = len(JOBS.columns)
    try:
        job = decode_row(Job, JOBS, name_columns(JOBS, columns[:job_width]))
        if columns[job_width] is None:  # the outer join found no attempt
            return job, None
        return job, decode_row(Attempt, ATTEMPTS, name_columns(ATTEMPTS, columns[job_width:]))
    except UnreadableRecordError as error:
        _log.exception(
            "%s; KeepStep ignores this job until the record is repaired",
            error,
            extra={"job": error.job_id},
        )
        return None
