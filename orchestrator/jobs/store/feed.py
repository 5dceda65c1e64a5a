"""The events of all jobs and nodes as one list, newest first.

The two kinds come from the tables EVENTS and NODE_EVENTS. A topic is a group of notable reasons.
"Trouble" is an event that the overview shows as a problem, and ``ENDED_BY`` maps some of its
reasons to the reason of the event that ends it.
"""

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

from keepstep.protocol.reasons import Reason
from orchestrator.database import cursors
from orchestrator.database.engine import read_transaction
from orchestrator.database.tables import EVENTS, JOBS, NODE_EVENTS
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.insights.feed import (
    ENDED_BY,
    NOTABLE,
    TROUBLE,
    FeedCounts,
    FeedItem,
    FeedTone,
    FeedTopic,
    list_topic_reasons,
)

MAX_GROUPS = 500
_JOB_TOPICS = tuple(topic for topic in FeedTopic if topic is not FeedTopic.NODES)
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
        self._job_conditions = visible
        self._event_conditions: list[ColumnElement[bool]] = []
        if visible:
            self._event_conditions.append(exists().where(JOBS.c.id == EVENTS.c.job_id, *visible))

    def page(
        self, topics: Collection[FeedTopic] | None, limit: int, after: str | None
    ) -> tuple[list[FeedItem], str | None]:
        """Return a page of events, newest first, and the next cursor. Raises BadCursorError.

        With ``topics``, it has only their notable events. With None, it has all events.
        """
        cursor_kind = "events of the feed"
        last_key = None
        if after is not None:
            last_key = cursors.decode_cursor(cursor_kind, after, (float, int, int))
        job_events = select(EVENTS).where(*self._event_conditions)
        node_events = select(NODE_EVENTS)
        if topics is not None:
            job_reasons = list_topic_reasons(*(topic for topic in topics if topic in _JOB_TOPICS))
            node_reasons = list_topic_reasons(
                *(topic for topic in topics if topic not in _JOB_TOPICS)
            )
            job_events = job_events.where(EVENTS.c.reason.in_(job_reasons))
            node_events = node_events.where(NODE_EVENTS.c.reason.in_(node_reasons))
        # Read a whole page from each table, and one more row to see whether another page follows.
        # Limit first and join the jobs afterwards, so that an index provides the order.
        newest = _select_newest(job_events, EVENTS, limit + 1, last_key).subquery()
        job_events = select(newest, JOBS.c.name, JOBS.c.state).join(
            JOBS, JOBS.c.id == newest.c.job_id
        )
        node_events = _select_newest(node_events, NODE_EVENTS, limit + 1, last_key)
        with read_transaction(self._engine) as connection:
            items = [_build_job_item(row) for row in connection.execute(job_events)]
            items += [_build_node_item(row) for row in connection.execute(node_events)]
        items.sort(key=_sort_key, reverse=True)
        next_cursor = None
        if len(items) > limit:
            next_cursor = cursors.encode_cursor(cursor_kind, _sort_key(items[limit - 1]))
        return items[:limit], next_cursor

    def list_trouble(self, since: float, nodes_in_service: Collection[str]) -> list[FeedItem]:
        """Return the trouble of jobs and nodes after the Unix time ``since``, for the overview.

        Repeated events become one item with a count. The trouble of ``nodes_in_service`` is over.
        """
        job_trouble = self._select_job_trouble(since)
        node_conditions = (NODE_EVENTS.c.reason.in_(_NODE_TROUBLE), NODE_EVENTS.c.at > since)
        is_in_service = func.coalesce(NODE_EVENTS.c.node, "").in_(nodes_in_service)
        with read_transaction(self._engine) as connection:
            # ``subjects`` counts lost attempts, and is 0 for other trouble. ``repeats`` counts
            # events.
            items = [
                _build_job_item(row, count=row.subjects or row.repeats)
                for row in connection.execute(job_trouble)
            ]
            # For nodes, one item covers all with the same reason, and ``subjects`` counts those
            # nodes. Group the nodes that are back in service apart from the others.
            for is_over in (True, False):
                conditions = (*node_conditions, is_in_service if is_over else ~is_in_service)
                node_trouble = _select_grouped(NODE_EVENTS, conditions, subject=NODE_EVENTS.c.node)
                for row in connection.execute(node_trouble):
                    item = _build_node_item(row, count=row.repeats)
                    other_nodes = max(0, row.subjects - 1)
                    items.append(replace(item, is_over=is_over, other_nodes=other_nodes))
        return items

    def _select_job_trouble(self, since: float) -> Select[Any]:
        """Select the newest event of each job for each kind of trouble, and for its end."""
        # An ending event, such as a committed checkpoint, is routine. Select it only for jobs that
        # had trouble that it can end.
        earlier = EVENTS.alias()
        troubled_job_ids = select(earlier.c.job_id).where(
            earlier.c.reason.in_([*map(str, ENDED_BY)]), earlier.c.at > since
        )
        has_ending_reason = EVENTS.c.reason.in_([*map(str, ENDED_BY.values())])
        ends_trouble = has_ending_reason & EVENTS.c.job_id.in_(troubled_job_ids)
        conditions = (
            EVENTS.c.reason.in_(TROUBLE) | ends_trouble,
            EVENTS.c.at > since,
            *self._event_conditions,
        )
        # A lost attempt has several events, so count the attempts instead.
        lost_attempt = case((EVENTS.c.reason == Reason.GROUP_LOST.value, EVENTS.c.attempt))
        grouped = _select_grouped(EVENTS, conditions, lost_attempt, EVENTS.c.job_id)
        return grouped.add_columns(JOBS.c.name, JOBS.c.state).join(
            JOBS, JOBS.c.id == EVENTS.c.job_id
        )

    def summary(self, since: float) -> FeedCounts:
        """Count the ended jobs, notable events and troubled nodes after the Unix time ``since``."""
        ended = (
            select(JOBS.c.state, func.count())
            .where(JOBS.c.ended_at > since, *self._job_conditions)
            .group_by(JOBS.c.state)
        )
        events = select(EVENTS.c.reason, func.count()).where(
            EVENTS.c.reason.in_(list_topic_reasons(*_JOB_TOPICS)),
            EVENTS.c.at > since,
            *self._event_conditions,
        )
        nodes = select(func.count(NODE_EVENTS.c.node.distinct())).where(
            NODE_EVENTS.c.reason.in_(_NODE_TROUBLE), NODE_EVENTS.c.at > since
        )
        with read_transaction(self._engine) as connection:
            by_reason = events.group_by(EVENTS.c.reason)
            return FeedCounts(
                ended={str(state): int(count) for state, count in connection.execute(ended)},
                events={str(reason): int(count) for reason, count in connection.execute(by_reason)},
                nodes=connection.execute(nodes).scalar_one(),
            )


def _build_job_item(row: Any, count: int = 1) -> FeedItem:
    return FeedItem(
        row.id,
        row.at,
        row.reason,
        row.message,
        row.name,
        row.job_id,
        JobState(row.state),
        source=row.source,
        attempt=row.attempt,
        generation=row.generation,
        count=count,
    )


def _build_node_item(row: Any, count: int = 1) -> FeedItem:
    return FeedItem(row.id, row.at, row.reason, row.message, row.node, actor=row.actor, count=count)


def _select_grouped(
    table: Table,
    conditions: Sequence[ColumnElement[bool]],
    subject: ColumnElement[Any],
    *keys: ColumnElement[Any],
) -> Select[Any]:
    """Group events by reason and ``keys``, and select the newest event of each group.

    Each row also has ``repeats``, the number of events in its group, and ``subjects``, the number
    of distinct values of ``subject`` among them.
    """
    newest = func.max(table.c.id).label("newest")
    counts = func.count().label("repeats"), func.count(subject.distinct()).label("subjects")
    groups = select(newest, *counts).where(*conditions).group_by(table.c.reason, *keys)
    newest_groups = groups.order_by(newest.desc()).limit(MAX_GROUPS).subquery()
    return select(table, newest_groups.c.repeats, newest_groups.c.subjects).join_from(
        table, newest_groups, newest_groups.c.newest == table.c.id
    )


def _sort_key(item: FeedItem) -> tuple[float, int, int]:
    """Return an item's place in the feed: its time, 1 for a job or 0 for a node, and its id.

    At the same time, a node's event counts as older than those of jobs, because it is usually their
    cause.
    """
    return float(item.at), int(item.job_id is not None), item.id


def _select_newest(
    query: Select[Any], table: Table, limit: int, last_key: cursors.CursorKey | None
) -> Select[Any]:
    """Select the newest ``limit`` rows of ``table`` that come after a cursor.

    ``last_key``: the (time, kind, id) of the previous page's last item, which may be from the other
    table. The kind is 1 for a job's event, and 0 for a node's. None selects the first page.
    """
    if last_key is not None:
        at, last_kind, last_id = last_key
        kind = 1 if table is EVENTS else 0
        # A row with the same time as the cursor belongs on this page if it counts as older: within
        # one table by its lower id, and across tables if it is a node's event.
        is_older_at_same_time: ColumnElement[bool]
        if kind == last_kind:
            is_older_at_same_time = table.c.id < last_id
        else:
            is_older_at_same_time = false() if table is EVENTS else true()
        query = query.where(table.c.at <= at, or_(table.c.at < at, is_older_at_same_time))
    return query.order_by(table.c.at.desc(), table.c.id.desc()).limit(limit)
