"""Notifications and their targets in SQL. Every public method is one transaction.

A notification is saved in ``notices`` with its cause. The leader then moves it to ``deliveries``,
once for each target that wants it.

A target, or receiver, is a webhook, mailbox or chat. ``fence`` is the number of the leader's lease:
a write with an outdated one raises LeaseLost.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from pydantic import TypeAdapter
from pydantic_core import from_json
from sqlalchemy import Connection, Engine, delete, func, insert, or_, select, update

from orchestrator.adapters.db.engine import read_transaction, write_transaction
from orchestrator.adapters.db.repositories.leases import guard_lease
from orchestrator.adapters.db.results import name_columns
from orchestrator.adapters.db.rows import decode_columns, encode_row, escape_for_text_column
from orchestrator.adapters.db.statements import insert_new
from orchestrator.adapters.db.tables import (
    ATTEMPTS,
    DELIVERIES,
    INCIDENTS,
    JOBS,
    NOTIFICATIONS,
    PROJECTS,
    TARGETS,
)
from orchestrator.core.access.permissions import ALL_PROJECTS
from orchestrator.core.model.projects import DEFAULT_PROJECT
from orchestrator.core.notifications.digests import NotificationDigest
from orchestrator.core.notifications.messages import AFFECTED_S, Notification
from orchestrator.core.notifications.receivers import (
    MAX_TARGETS,
    SETTING,
    DeliveryResult,
    NotificationReceiver,
)
from orchestrator.errors import RefusedError

BATCH = 200
_TARGET = TypeAdapter(NotificationReceiver)
_NOTIFICATION = TypeAdapter(Notification)
_TARGETS = select(TARGETS).order_by(TARGETS.c.name)
_OLDEST_UNDISTRIBUTED = select(NOTIFICATIONS).order_by(NOTIFICATIONS.c.id).limit(BATCH)
_WAITING = select(DELIVERIES.c.target_id, func.count()).group_by(DELIVERIES.c.target_id)


def add_notifications(connection: Connection, notifications: Sequence[Notification]) -> None:
    """Save notifications in the transaction of their cause.

    A notification about a node also goes to the projects whose jobs ran there lately. We look those
    up now, because the jobs may soon move to other nodes.
    """
    if not notifications:
        return
    projects_by_node: dict[str | None, set[str]] = {}
    if any(notification.node for notification in notifications):
        projects_by_node = _find_projects_by_node(connection, notifications[0].at - AFFECTED_S)
    rows = []
    for notification in notifications:
        affected = tuple(sorted(projects_by_node.get(notification.node, ())))
        rows.append(encode_row(NOTIFICATIONS, replace(notification, affected=affected)))
    connection.execute(insert(NOTIFICATIONS), rows)


def _find_projects_by_node(connection: Connection, since: float) -> dict[str | None, set[str]]:
    """Return by node name the projects whose jobs ran or failed there since a Unix time.

    Only projects that have a target count.
    """
    job_conditions = (
        JOBS.c.project.in_(select(TARGETS.c.project)),
        or_(JOBS.c.ended_at.is_(None), JOBS.c.ended_at > since),
    )
    ran = (
        select(JOBS.c.project, ATTEMPTS.c.nodes)
        .join_from(JOBS, ATTEMPTS)
        .where(func.coalesce(ATTEMPTS.c.ended_at, since) >= since)
    )
    # An attempt forgets a node that it has replaced, often before Ray reports the loss.
    failed = (
        select(JOBS.c.project, INCIDENTS.c.blamed_node_name)
        .join_from(JOBS, INCIDENTS)
        .where(INCIDENTS.c.at >= since)
    )
    projects: dict[str | None, set[str]] = {}
    for project, places in connection.execute(ran.where(*job_conditions).distinct()):
        for place in from_json(places):
            projects.setdefault(place.get("name", ""), set()).add(project)
    for project, name in connection.execute(
        failed.where(*job_conditions, INCIDENTS.c.blamed_node_name.is_not(None)).distinct()
    ):
        projects.setdefault(name, set()).add(project)
    return projects


class SqlOutbox:
    """Targets, and the notifications that they have not received yet.

    Thread-safe. Raises Unavailable, and LeaseLost for an old ``fence``.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def receivers(self) -> list[NotificationReceiver]:
        with read_transaction(self._engine) as connection:
            return _read_receivers(connection, _TARGETS)

    def waiting(self) -> dict[int | None, int]:
        """Return by target id how many notifications wait, if any do."""
        with read_transaction(self._engine) as connection:
            return {target_id: count for target_id, count in connection.execute(_WAITING)}  # noqa: C416

    def add_target(self, receiver: NotificationReceiver) -> None:
        """Save a new target. Raises RefusedError."""
        with write_transaction(self._engine) as connection:
            # Lock the project, so that it is not removed meanwhile. Otherwise a later project of
            # that name would inherit the target. "*" and the default project need no row.
            lock_project = (
                select(PROJECTS.c.name).where(PROJECTS.c.name == receiver.project).with_for_update()
            )
            if (
                receiver.project not in (ALL_PROJECTS, DEFAULT_PROJECT)
                and connection.execute(lock_project).first() is None
            ):
                raise RefusedError(
                    "project_not_found",
                    f"project {receiver.project} does not exist; see `keepstep project list`",
                    "project",
                )
            # The target that stands for the server's webhook setting does not count.
            count_targets = select(func.count()).where(TARGETS.c.name != SETTING)
            if connection.execute(count_targets).scalar_one() >= MAX_TARGETS:
                raise RefusedError(
                    "too_many_targets",
                    f"there are {MAX_TARGETS} targets, which is the limit; remove one first",
                )
            if not insert_new(connection, TARGETS, [encode_row(TARGETS, receiver)], ("name",)):
                raise RefusedError(
                    "target_exists",
                    f"there is a target {receiver.name} already; "
                    "choose another name, or remove it first",
                )

    def save_events(self, receiver: NotificationReceiver) -> None:
        """Save which kinds of events a target subscribes to."""
        with write_transaction(self._engine) as connection:
            connection.execute(
                update(TARGETS).where(TARGETS.c.id == receiver.id),
                encode_row(TARGETS, receiver, ("events",)),
            )

    def remove_target(self, name: str) -> None:
        """Remove a target with the notifications that wait for it."""
        with write_transaction(self._engine) as connection:
            connection.execute(
                delete(TARGETS).where(TARGETS.c.name == escape_for_text_column(name))
            )

    def save_setting_target(self, receiver: NotificationReceiver | None, fence: int) -> None:
        """Save the target that stands for the server's setting ``webhook_url``; None removes it."""
        with write_transaction(self._engine) as connection:
            guard_lease(connection, fence)
            if receiver is None:
                connection.execute(delete(TARGETS).where(TARGETS.c.name == SETTING))
            # If the target exists, update only these two columns, so that it keeps its id and
            # health.
            elif not insert_new(connection, TARGETS, [encode_row(TARGETS, receiver)], ("name",)):
                connection.execute(
                    update(TARGETS).where(TARGETS.c.name == SETTING),
                    encode_row(TARGETS, receiver, ("service", "events")),
                )

    def distribute(self, fence: int) -> None:
        """Hand the oldest new notifications to the targets that want them."""
        with read_transaction(self._engine) as connection:
            notifications = [
                _NOTIFICATION.validate_python(
                    decode_columns(NOTIFICATIONS, name_columns(NOTIFICATIONS, columns))
                )
                for columns in connection.execute(_OLDEST_UNDISTRIBUTED)
            ]
        if not notifications:
            return
        with write_transaction(self._engine) as connection:
            guard_lease(connection, fence)
            # This lock keeps the targets from being deleted before their deliveries are inserted.
            receivers = _read_receivers(
                connection, _TARGETS.with_for_update(read=True, key_share=True)
            )
            rows = [
                encode_row(DELIVERIES, notification) | {"target_id": receiver.id}
                for notification in notifications
                for receiver in receivers
                if receiver.wants(notification)
            ]
            if rows:
                connection.execute(insert(DELIVERIES), rows)
            connection.execute(
                delete(NOTIFICATIONS).where(
                    NOTIFICATIONS.c.id.in_([notification.id for notification in notifications])
                )
            )

    def pending(self, receiver: NotificationReceiver) -> list[Notification]:
        """Return the notifications that wait for a target, oldest first."""
        query = (
            select(DELIVERIES)
            .where(DELIVERIES.c.target_id == receiver.id)
            .order_by(DELIVERIES.c.id)
        )
        with read_transaction(self._engine) as connection:
            return [
                _NOTIFICATION.validate_python(name_columns(DELIVERIES, columns))
                for columns in connection.execute(query)
            ]

    def discard(
        self, receiver: NotificationReceiver, notifications: Sequence[Notification], fence: int
    ) -> None:
        if notifications:
            with write_transaction(self._engine) as connection:
                guard_lease(connection, fence)
                _remove_deliveries(connection, receiver, notifications)

    def save_result(
        self,
        receiver: NotificationReceiver,
        digest: NotificationDigest,
        result: DeliveryResult,
        fence: int | None,
    ) -> None:
        """Record one try to send ``digest``, a message made of one or more notifications.

        Update the target's health, and remove the notifications unless they must be sent again.
        ``fence``: None for a test notification.
        """
        with write_transaction(self._engine) as connection:
            if fence is not None:
                guard_lease(connection, fence)
            lock_target = _TARGETS.where(TARGETS.c.id == receiver.id).with_for_update()
            for stored in _read_receivers(connection, lock_target):  # none if it was removed
                changed = replace(stored, health=result.added_to(stored.health, digest.keys))
                connection.execute(
                    update(TARGETS).where(TARGETS.c.id == receiver.id),
                    encode_row(TARGETS, changed, ("health",)),
                )
            # The message has arrived, or we have given up on it.
            if result.is_final or not result.error:
                _remove_deliveries(connection, receiver, digest.parts)


def _remove_deliveries(
    connection: Connection, receiver: NotificationReceiver, notifications: Sequence[Notification]
) -> None:
    for notification in notifications:
        connection.execute(
            delete(DELIVERIES).where(
                DELIVERIES.c.target_id == receiver.id, DELIVERIES.c.id == notification.id
            )
        )


def _read_receivers(connection: Connection, query: Any) -> list[NotificationReceiver]:
    return [
        _TARGET.validate_python(decode_columns(TARGETS, name_columns(TARGETS, columns)))
        for columns in connection.execute(query)
    ]
