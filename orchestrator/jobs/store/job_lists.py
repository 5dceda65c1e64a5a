"""Queries over many jobs: filters, pages in two orders, and the figures for ``/metrics``.

A list consists of sections, each sorted by one time column. The newest-first list has one section.
The active-first list has one for each active state, then one for the ended jobs.
"""

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

from sqlalchemy import (
    Column,
    ColumnElement,
    Connection,
    Engine,
    Row,
    and_,
    false,
    func,
    literal,
    or_,
    select,
    true,
    tuple_,
)

from keepstep.protocol.reasons import Reason
from orchestrator.database.engine import read_transaction
from orchestrator.database.rows import (
    CursorKey,
    decode_cursor,
    decode_readable_rows,
    encode_cursor,
    escape_for_text_column,
)
from orchestrator.database.tables import (
    ATTEMPTS,
    CHECKPOINTS,
    JOBS,
    LABELS,
)
from orchestrator.jobs.model.entities import Job, JobMetrics
from orchestrator.jobs.model.states import ACTIVE, JobState

PAGE_CHARACTERS = 3_000_000  # of the specs on one page; an answer needs up to 10 bytes for each
_SELECT_KEYS = select(
    JOBS.c.id, JOBS.c.created_at, JOBS.c.ended_at, func.length(JOBS.c.spec).label("spec_length")
)


class _ListSection(NamedTuple):
    """A part of a list. Each has its own query, so that an index provides the order."""

    jobs: ColumnElement[bool]
    time: Column[Any]
    oldest_first: bool = False


_NEWEST_FIRST = (_ListSection(true(), JOBS.c.created_at),)
_ACTIVE_FIRST = (
    *(
        _ListSection(
            JOBS.c.state == state.value, JOBS.c.created_at, oldest_first=state is JobState.PENDING
        )
        for state in ACTIVE
    ),
    _ListSection(JOBS.c.state.not_in([state.value for state in ACTIVE]), JOBS.c.ended_at),
)


def build_job_filters(
    state: str | None,
    labels: Mapping[str, str],
    text: str,
    project: str,
    user: str = "",
) -> list[ColumnElement[bool]]:
    """Return the SQL conditions for a list of jobs. Empty arguments filter nothing.

    A job must have all ``labels``, and ``text`` in its name or id.
    """
    conditions = []
    if state is not None:
        conditions.append(JOBS.c.state == escape_for_text_column(state))
    if project:
        conditions.append(JOBS.c.project == escape_for_text_column(project))
    if user:
        conditions.append(JOBS.c.user == escape_for_text_column(user))
    for key, label in labels.items():
        # No job has a label with characters that the database would reject.
        is_storable = escape_for_text_column(key + label) == key + label
        is_label = and_(LABELS.c.key == key, LABELS.c.value == label) if is_storable else false()
        conditions.append(JOBS.c.id.in_(select(LABELS.c.job_id).where(is_label)))
    if text:
        in_name = JOBS.c.name.icontains(escape_for_text_column(text), autoescape=True)
        in_id = JOBS.c.id.icontains(escape_for_text_column(text), autoescape=True)
        conditions.append(or_(in_name, in_id))
    return conditions


def read_job_page(
    connection: Connection,
    conditions: Sequence[ColumnElement[bool]],
    limit: int,
    after: str | None,
    active_first: bool,
) -> tuple[list[Job], str | None]:
    """Return a page of jobs and the next cursor.

    Very large specs make the page shorter. A cursor holds the section, the time and the id of a
    page's last job. Raises BadCursorError.
    """
    kind = "jobs with active ones first" if active_first else "jobs"
    sections = _ACTIVE_FIRST if active_first else _NEWEST_FIRST
    last_key = None if after is None else decode_cursor(kind, after, (int, float, str))
    # One more job shows whether another page follows.
    keys = _read_keys(connection, sections, conditions, limit + 1, last_key)
    # End the page where its specs get too long together, but always return one job.
    running_lengths = accumulate(row.spec_length for _, row in keys[:limit])
    fitting = [length for length in running_lengths if length <= PAGE_CHARACTERS]
    page_size = max(1, len(fitting))
    next_cursor = None
    if len(keys) > page_size:
        section_number, last_row = keys[page_size - 1]
        last_time = getattr(last_row, sections[section_number].time.name)
        next_cursor = encode_cursor(kind, (section_number, last_time, last_row.id))
    return _load_jobs(connection, [row.id for _, row in keys[:page_size]]), next_cursor


def _read_keys(
    connection: Connection,
    sections: Sequence[_ListSection],
    conditions: Sequence[ColumnElement[bool]],
    count: int,
    last_key: CursorKey | None,
) -> list[tuple[int, Row[Any, Any, Any, Any]]]:
    """Return the section's number and the key columns of up to ``count`` jobs after a cursor.

    ``last_key``: the section's number, the time and the id of the previous page's last job. None
    starts at the beginning.
    """
    first_section, *last_time_and_id = last_key or (0,)
    keys: list[tuple[int, Row[Any, Any, Any, Any]]] = []
    for number, (in_section, time, oldest_first) in enumerate(sections):
        if number < int(first_section) or len(keys) >= count:
            continue
        order = (time, JOBS.c.id) if oldest_first else (time.desc(), JOBS.c.id.desc())
        query = _SELECT_KEYS.where(in_section, *conditions).order_by(*order)
        # Continue after the cursor in its own section. Later sections start at their top.
        if last_time_and_id and number == first_section:
            position = tuple_(time, JOBS.c.id)
            border = tuple_(*map(literal, last_time_and_id))
            query = query.where(position > border if oldest_first else position < border)
        rows = connection.execute(query.limit(count - len(keys))).all()
        keys += [(number, row) for row in rows]
    return keys


def _load_jobs(connection: Connection, ids: list[str]) -> list[Job]:
    """Return the readable jobs with these ids, in the same order."""
    rows = {
        columns.id: columns
        for columns in connection.execute(select(JOBS).where(JOBS.c.id.in_(ids)))
    }
    return decode_readable_rows(Job, JOBS, [rows[job_id] for job_id in ids if job_id in rows])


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
