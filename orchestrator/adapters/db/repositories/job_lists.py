"""Queries for lists of jobs: filters, and pages in two orders."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

from sqlalchemy import (
    Column,
    ColumnElement,
    Connection,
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

from orchestrator.adapters.db import cursors
from orchestrator.adapters.db.results import decode_readable_rows
from orchestrator.adapters.db.rows import escape_column
from orchestrator.adapters.db.tables import JOBS, LABELS
from orchestrator.core.model.entities import Job
from orchestrator.core.model.states import ACTIVE, JobState

PAGE_CHARACTERS = 3_000_000  # of the specs on one page; an answer needs up to 10 bytes for each
_KEYS = select(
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
    member_of: str = "",
    user: str = "",
) -> list[ColumnElement[bool]]:
    """Return the conditions for jobs of ``user`` in ``state`` and ``project``, with all ``labels``,
    and ``text`` in their name or id.
    """
    conditions = [
        JOBS.c.member_of == escape_column(member_of),
        *([] if state is None else [JOBS.c.state == escape_column(state)]),
    ]
    if project:
        conditions.append(JOBS.c.project == escape_column(project))
    if user:
        conditions.append(JOBS.c.user == escape_column(user))
    for key, label in labels.items():
        given = (
            and_(LABELS.c.key == key, LABELS.c.value == label)
            if escape_column(key + label) == key + label
            else false()
        )
        conditions.append(JOBS.c.id.in_(select(LABELS.c.job_id).where(given)))
    if text:
        conditions.append(
            or_(
                *(
                    column.icontains(escape_column(text), autoescape=True)
                    for column in (JOBS.c.name, JOBS.c.id)
                )
            )
        )
    return conditions


def read_job_page(
    connection: Connection,
    conditions: Sequence[ColumnElement[bool]],
    limit: int,
    after: str | None,
    active_first: bool,
) -> tuple[list[Job], str | None]:
    """Return a page and the next cursor.

    Very large specs make the page shorter. Raises BadCursorError.
    """
    kind, sections = (
        ("jobs with active ones first", _ACTIVE_FIRST) if active_first else ("jobs", _NEWEST_FIRST)
    )
    first, *last = (0,) if after is None else cursors.decode_cursor(kind, after, (int, float, str))
    found: list[tuple[int, Row[Any, Any, Any, Any]]] = []
    for number, (jobs, time, oldest_first) in enumerate(sections):
        if number < int(first) or len(found) > limit:
            continue
        query = _KEYS.where(jobs, *conditions).order_by(
            *(c if oldest_first else c.desc() for c in (time, JOBS.c.id))
        )
        if last and number == first:
            key = tuple_(time, JOBS.c.id)
            border = tuple_(*map(literal, last))
            query = query.where(key > border if oldest_first else key < border)
        found += [
            (number, columns)
            for columns in connection.execute(query.limit(limit + 1 - len(found))).all()
        ]
    totals = accumulate(columns.spec_length for _, columns in found[:limit])
    limit = max(1, sum(total <= PAGE_CHARACTERS for total in totals))
    following = None
    if len(found) > limit:
        number, columns = found[limit - 1]
        following = cursors.encode_cursor(
            kind, (number, getattr(columns, sections[number].time.name), columns.id)
        )
    return _load_jobs(connection, [columns.id for _, columns in found[:limit]]), following


def _load_jobs(connection: Connection, ids: list[str]) -> list[Job]:
    rows = {
        columns.id: columns
        for columns in connection.execute(select(JOBS).where(JOBS.c.id.in_(ids)))
    }
    return decode_readable_rows(Job, JOBS, [rows[job_id] for job_id in ids if job_id in rows])
