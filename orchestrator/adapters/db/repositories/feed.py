"""The events of all jobs and nodes as one list, newest first."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any

from sqlalchemy import (
    ColumnElement,
    Engine,
    Select,
    Table,
    case,
    exists,
    false,
    func,
    or_,
    select,
    true,
)

from keepstep.reasons import Reason
from orchestrator.adapters.db import cursors
from orchestrator.adapters.db.engine import read_transaction
from orchestrator.adapters.db.tables import EVENTS, JOBS, NODE_EVENTS
from orchestrator.core.insights.feed import (
    ENDED_BY,
    NOTABLE,
    TROUBLE,
    FeedCounts,
    FeedItem,
    FeedTone,
    FeedTopic,
    list_topic_reasons,
)
from orchestrator.core.model.states import JobState

MAX_GROUPS = 500
_OF_JOBS = tuple(topic for topic in FeedTopic if topic is not FeedTopic.NODES)
_NODE_TROUBLE = [
    reason
    for reason in list_topic_reasons(FeedTopic.NODES)
    if NOTABLE[reason].tone is not FeedTone.GOOD
]


class SqlFeed:
    """Reads the events of all jobs and nodes as one list. Thread-safe.

    Raises Unavailable. ``visible``: the conditions for the jobs that the reader may view. Everyone
    may view nodes.
    """

    def __init__(self, engine: Engine, visible: Sequence[ColumnElement[bool]]) -> None:
        self._engine = engine
        # The conditions for every job that the feed and its summary cover.
        self._jobs = [*visible, JOBS.c.member_of == ""]
        self._events = [
            EVENTS.c.member_of == "",
            *([exists().where(JOBS.c.id == EVENTS.c.job_id, *visible)] if visible else []),
        ]

    def page(
        self, topics: Collection[FeedTopic] | None, limit: int, after: str | None
    ) -> tuple[list[FeedItem], str | None]:
        """Return a page of the notable events of ``topics``, or (None) of all events, and the next
        cursor.

        Raises BadCursorError.
        """
        last = (
            None
            if after is None
            else cursors.decode_cursor("events of the feed", after, (float, int, int))
        )
        of_jobs = select(EVENTS).where(*self._events)
        of_nodes = select(NODE_EVENTS)
        if topics is not None:
            of_jobs = of_jobs.where(
                EVENTS.c.reason.in_(
                    list_topic_reasons(*(topic for topic in topics if topic in _OF_JOBS))
                )
            )
            of_nodes = of_nodes.where(
                NODE_EVENTS.c.reason.in_(
                    list_topic_reasons(*(topic for topic in topics if topic not in _OF_JOBS))
                )
            )
        # Join afterwards, so that an index provides the order.
        events = _select_newest(of_jobs, EVENTS, limit + 1, last).subquery()
        with read_transaction(self._engine) as connection:
            named = connection.execute(
                select(events, JOBS.c.name, JOBS.c.state).join(JOBS, JOBS.c.id == events.c.job_id)
            )
            items = [_of_job(e) for e in named]
            found = connection.execute(_select_newest(of_nodes, NODE_EVENTS, limit + 1, last))
            items += [_of_node(e) for e in found]
        items.sort(key=_key, reverse=True)
        return items[:limit], cursors.encode_cursor(
            "events of the feed", _key(items[limit - 1])
        ) if len(items) > limit else None

    def list_trouble(self, since: float, nodes_in_service: Collection[str]) -> list[FeedItem]:
        """Return what ``rank_overview`` needs, after the Unix time ``since``.

        The trouble of ``nodes_in_service`` is over.
        """
        other = EVENTS.alias()
        troubled_jobs = select(other.c.job_id).where(
            other.c.reason.in_([*map(str, ENDED_BY)]), other.c.at > since
        )
        ends_trouble = EVENTS.c.reason.in_([*map(str, ENDED_BY.values())]) & EVENTS.c.job_id.in_(
            troubled_jobs
        )
        wanted = EVENTS.c.reason.in_(TROUBLE) | ends_trouble, EVENTS.c.at > since, *self._events
        # Each has several events.
        lost_attempt = case((EVENTS.c.reason == Reason.GROUP_LOST.value, EVENTS.c.attempt))
        of_jobs = _select_grouped(EVENTS, wanted, lost_attempt, EVENTS.c.job_id)
        of_jobs = of_jobs.add_columns(JOBS.c.name, JOBS.c.state).join(
            JOBS, JOBS.c.id == EVENTS.c.job_id
        )
        of_nodes = NODE_EVENTS.c.reason.in_(_NODE_TROUBLE), NODE_EVENTS.c.at > since
        is_in_service = func.coalesce(NODE_EVENTS.c.node, "").in_(nodes_in_service)
        with read_transaction(self._engine) as connection:
            items = [_of_job(e, e.subjects or e.repeats) for e in connection.execute(of_jobs)]
            for is_over, nodes in ((True, is_in_service), (False, ~is_in_service)):
                found = connection.execute(
                    _select_grouped(NODE_EVENTS, (*of_nodes, nodes), NODE_EVENTS.c.node)
                )
                items += [
                    replace(
                        _of_node(e, e.repeats), is_over=is_over, other_nodes=max(0, e.subjects - 1)
                    )
                    for e in found
                ]
        return items

    def summary(self, since: float) -> FeedCounts:
        """Count what happened after the Unix time ``since``."""
        ended = (
            select(JOBS.c.state, func.count())
            .where(JOBS.c.ended_at > since, *self._jobs)
            .group_by(JOBS.c.state)
        )
        events = select(EVENTS.c.reason, func.count()).where(
            EVENTS.c.reason.in_(list_topic_reasons(*_OF_JOBS)), EVENTS.c.at > since, *self._events
        )
        nodes = select(func.count(NODE_EVENTS.c.node.distinct())).where(
            NODE_EVENTS.c.reason.in_(_NODE_TROUBLE), NODE_EVENTS.c.at > since
        )
        with read_transaction(self._engine) as connection:
            queries = (ended, events.group_by(EVENTS.c.reason))
            counts = [
                {str(key): int(count) for key, count in connection.execute(query)}
                for query in queries
            ]
            return FeedCounts(counts[0], counts[1], connection.execute(nodes).scalar_one())


def _of_job(e: Any, count: int = 1) -> FeedItem:
    return FeedItem(
        e.id,
        e.at,
        e.reason,
        e.message,
        e.name,
        e.job_id,
        JobState(e.state),
        source=e.source,
        attempt=e.attempt,
        generation=e.generation,
        count=count,
    )


def _of_node(e: Any, count: int = 1) -> FeedItem:
    return FeedItem(e.id, e.at, e.reason, e.message, e.node, actor=e.actor, count=count)


def _select_grouped(
    table: Table,
    wanted: Sequence[ColumnElement[bool]],
    subject: ColumnElement[Any],
    *keys: ColumnElement[Any],
) -> Select[Any]:
    """Return the newest event for each reason and ``keys``, with the number of its ``repeats`` and
    of their distinct ``subjects``.
    """
    newest = func.max(table.c.id).label("newest")
    counts = func.count().label("repeats"), func.count(subject.distinct()).label("subjects")
    groups = select(newest, *counts).where(*wanted).group_by(table.c.reason, *keys)
    kept = groups.order_by(newest.desc()).limit(MAX_GROUPS).subquery()
    return select(table, kept.c.repeats, kept.c.subjects).join_from(
        table, kept, kept.c.newest == table.c.id
    )


def _key(item: FeedItem) -> tuple[float, int, int]:
    """Order by time.

    At the same time, a node's event counts as older than those of jobs, because it is usually their
    cause.
    """
    return float(item.at), int(item.job_id is not None), item.id


def _select_newest(
    query: Select[Any], table: Table, limit: int, last: cursors.CursorKey | None
) -> Select[Any]:
    """Return the rows that come before the ``_key`` ``last``."""
    if last is not None:
        (at, last_kind, last_id) = last
        kind = int(table is EVENTS)
        same_time = table.c.id < last_id if kind == last_kind else true() if kind == 0 else false()
        query = query.where(table.c.at <= at, or_(table.c.at < at, same_time))
    return query.order_by(table.c.at.desc(), table.c.id.desc()).limit(limit)
