"""Saves the cost limits of jobs and projects, each change with its events and notifications."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, TypeVar

from pydantic import TypeAdapter
from sqlalchemy import Engine, select, update

from orchestrator.accounts.model.projects import Project
from orchestrator.costs.model.cost_limits import CostLimit
from orchestrator.database.engine import write_transaction
from orchestrator.database.leases import guard_lease
from orchestrator.database.rows import encode_row
from orchestrator.database.statements import insert_events
from orchestrator.database.tables import JOBS, PROJECTS
from orchestrator.jobs.model.entities import Job, JobEvent
from orchestrator.notifications.rules.messages import Notification
from orchestrator.notifications.store import add_notifications

OwnerT = TypeVar("OwnerT", Job, Project)
_LIMIT = TypeAdapter[CostLimit | None](CostLimit | None)


class SqlCostLimits:
    """Stores the cost limits of jobs and projects. Thread-safe. Raises Unavailable."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def save(
        self,
        owner: OwnerT,
        limit: CostLimit,
        events: Sequence[JobEvent],
        notifications: Sequence[Notification],
        fence: int,
    ) -> OwnerT | None:
        """Save the cost limit of a job or project, with its events and notifications.

        Return the owner with its new limit. If the stored limit is no longer the one in ``owner``,
        save nothing and return None.

        ``fence`` is the fencing token of the leading server's lease.
        Raises LeaseLost if another server leads now.
        """
        changes: dict[str, Any] = {"cost_limit": limit}
        new_version = {}
        if isinstance(owner, Job):
            # The reconciler reads a job again only if its version rises.
            changes["version"] = owner.version + 1
            new_version["version"] = JOBS.c.version + 1
            table = JOBS
            is_owner = JOBS.c.id == owner.id
        else:
            table = PROJECTS
            is_owner = PROJECTS.c.name == owner.name
        changed = replace(owner, **changes)
        new_json = encode_row(table, changed, ["cost_limit"])["cost_limit"]
        stored_limit = select(table.c.cost_limit).where(is_owner).with_for_update()
        with write_transaction(self._engine) as connection:
            guard_lease(connection, fence)
            # A project has no version, so compare the limit itself.
            old_json = connection.scalar(stored_limit)
            if old_json is None or _LIMIT.validate_json(old_json) != owner.cost_limit:
                return None
            connection.execute(
                update(table).where(is_owner).values(cost_limit=new_json, **new_version)
            )
            if isinstance(owner, Job):  # projects have no events
                insert_events(connection, owner, events)
            add_notifications(connection, notifications)
        return changed
