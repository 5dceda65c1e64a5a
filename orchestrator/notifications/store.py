"""Targets, and the outbox with the notifications that wait for each."""

from collections.abc import Sequence
from itertools import product
from typing import Any

from pydantic import TypeAdapter
from pydantic_core import from_json
from sqlalchemy import Connection, Engine, delete, func, insert, or_, select, update

from keepstep.common.formatting import format_names
from orchestrator.accounts.model import ALL_PROJECTS, DEFAULT_PROJECT
from orchestrator.database.engine import read_transaction, write_transaction
from orchestrator.database.rows import (
    decode_columns,
    encode_row,
    escape_for_text_column,
    name_columns,
)
from orchestrator.database.statements import insert_new
from orchestrator.database.tables import (
    ATTEMPTS,
    INCIDENTS,
    JOBS,
    OUTBOX,
    PROJECTS,
    TARGETS,
)
from orchestrator.errors import RefusedError
from orchestrator.notifications.rules import (
    AFFECTED_S,
    MAX_TARGETS,
    SETTING,
    Notification,
    NotificationTarget,
)

MAX_MERGED = 1000  # notifications in one message
_TARGET = TypeAdapter(NotificationTarget)


def add_notifications(connection: Connection, notifications: Sequence[Notification]) -> None:
    """Queue notifications for the targets that want them, in the transaction of their cause.

    A notification about a node also goes to the projects whose jobs ran there lately. It names
    those of these jobs that each target may know of.
    """
    if not notifications:
        return
    jobs_by_node: dict[str | None, set[tuple[str, str]]] = {}
    if any(notification.node for notification in notifications):
        jobs_by_node = _find_jobs_by_node(connection, notifications[0].at - AFFECTED_S)
    # The lock keeps a target from being deleted before its rows are inserted.
    locked = select(TARGETS).with_for_update(read=True, key_share=True)
    targets = _read_targets(connection, locked)
    rows = []
    for notification, target in product(notifications, targets):
        jobs = jobs_by_node.get(notification.node, ())
        if target.wants(notification, [project for project, _ in jobs]):
            names = sorted(
                name for project, name in jobs if target.project in (ALL_PROJECTS, project)
            )
            text = notification.text + (f" It affects {format_names(names)}." if names else "")
            rows.append(encode_row(OUTBOX, notification) | {"text": text, "target_id": target.id})
    if rows:
        connection.execute(insert(OUTBOX), rows)


def _find_jobs_by_node(
    connection: Connection, since: float
) -> dict[str | None, set[tuple[str, str]]]:
    """Return by node the project and name of each job that ran or failed there since a time."""
    is_recent = or_(JOBS.c.ended_at.is_(None), JOBS.c.ended_at > since)
    ran = (
        select(JOBS.c.project, JOBS.c.name, ATTEMPTS.c.nodes)
        .join_from(JOBS, ATTEMPTS)
        .where(func.coalesce(ATTEMPTS.c.ended_at, since) >= since)
    )
    # An attempt forgets a node that it has replaced, often before Ray reports the loss.
    failed = (
        select(JOBS.c.project, JOBS.c.name, INCIDENTS.c.blamed_node_name)
        .join_from(JOBS, INCIDENTS)
        .where(INCIDENTS.c.at >= since)
    )
    jobs: dict[str | None, set[tuple[str, str]]] = {}
    for project, name, places in connection.execute(ran.where(is_recent)):
        for place in from_json(places):
            jobs.setdefault(place.get("name", ""), set()).add((project, name))
    for project, name, node in connection.execute(
        failed.where(is_recent, INCIDENTS.c.blamed_node_name.is_not(None))
    ):
        jobs.setdefault(node, set()).add((project, name))
    return jobs


class SqlOutbox:
    """Targets, and the notifications that they have not received yet.

    Thread-safe. Raises Unavailable.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def targets(self) -> list[NotificationTarget]:
        with read_transaction(self._engine) as connection:
            return _read_targets(connection, select(TARGETS).order_by(TARGETS.c.name))

    def waiting(self) -> dict[int | None, int]:
        """Return by target id how many notifications wait, if any do."""
        query = select(OUTBOX.c.target_id, func.count()).group_by(OUTBOX.c.target_id)
        with read_transaction(self._engine) as connection:
            return dict(connection.execute(query).tuples().all())

    def add_target(self, target: NotificationTarget) -> None:
        """Save a new target. Raises RefusedError."""
        with write_transaction(self._engine) as connection:
            # Lock the project, so that it is not removed meanwhile. Otherwise a later project of
            # that name would inherit the target. "*" and the default project need no row.
            lock_project = (
                select(PROJECTS.c.name).where(PROJECTS.c.name == target.project).with_for_update()
            )
            if (
                target.project not in (ALL_PROJECTS, DEFAULT_PROJECT)
                and connection.execute(lock_project).first() is None
            ):
                raise RefusedError(
                    "project_not_found",
                    f"project {target.project} does not exist; see `keepstep project list`",
                    "project",
                )
            # The target that stands for the server's webhook setting does not count.
            count_targets = select(func.count()).where(TARGETS.c.name != SETTING)
            if connection.execute(count_targets).scalar_one() >= MAX_TARGETS:
                raise RefusedError(
                    "too_many_targets",
                    f"there are {MAX_TARGETS} targets, which is the limit; remove one first",
                )
            if not insert_new(connection, TARGETS, [encode_row(TARGETS, target)], ("name",)):
                raise RefusedError(
                    "target_exists",
                    f"there is a target {target.name} already, perhaps of another user; "
                    "choose another name",
                )

    def remove_target(self, name: str) -> None:
        """Remove a target with the notifications that wait for it."""
        with write_transaction(self._engine) as connection:
            connection.execute(
                delete(TARGETS).where(TARGETS.c.name == escape_for_text_column(name))
            )

    def save_setting_target(self, target: NotificationTarget | None) -> None:
        """Save the target that stands for the server's setting ``webhook_url``; None removes it."""
        with write_transaction(self._engine) as connection:
            if target is None:
                connection.execute(delete(TARGETS).where(TARGETS.c.name == SETTING))
            # If the target exists, update only these two columns, so that it keeps its id and
            # health.
            elif not insert_new(connection, TARGETS, [encode_row(TARGETS, target)], ("name",)):
                connection.execute(
                    update(TARGETS).where(TARGETS.c.name == SETTING),
                    encode_row(TARGETS, target, ("service", "events")),
                )

    def pending(self, target: NotificationTarget) -> list[Notification]:
        """Return the oldest notifications that wait for a target, as many as fit into a message."""
        columns = (column for column in OUTBOX.columns if column is not OUTBOX.c.target_id)
        query = select(*columns).where(OUTBOX.c.target_id == target.id)
        with read_transaction(self._engine) as connection:
            rows = connection.execute(query.order_by(OUTBOX.c.id).limit(MAX_MERGED)).mappings()
            return [Notification(**row) for row in rows]

    def save_try(self, target: NotificationTarget, finished: Sequence[Notification]) -> None:
        """Save a target's health, and remove the notifications that need no further try."""
        with write_transaction(self._engine) as connection:
            connection.execute(
                update(TARGETS).where(TARGETS.c.id == target.id),
                encode_row(TARGETS, target, ("health",)),
            )
            connection.execute(delete(OUTBOX).where(OUTBOX.c.id.in_([one.id for one in finished])))


def _read_targets(connection: Connection, query: Any) -> list[NotificationTarget]:
    return [
        _TARGET.validate_python(decode_columns(TARGETS, name_columns(TARGETS, columns)))
        for columns in connection.execute(query)
    ]
