"""Saves the cost limits of jobs and projects, each change with its events and notices."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TypeVar

from sqlalchemy import Engine, update

from orchestrator.adapters.db.engine import writing
from orchestrator.adapters.db.repositories.leases import guard
from orchestrator.adapters.db.repositories.notifications import add_notices
from orchestrator.adapters.db.rows import row
from orchestrator.adapters.db.statements import insert_events
from orchestrator.adapters.db.tables import JOBS, PROJECTS
from orchestrator.adapters.db.wakeups import notify
from orchestrator.core.model.cost_limits import CostLimit
from orchestrator.core.model.entities import Event, Job
from orchestrator.core.model.projects import Project
from orchestrator.core.notifications.messages import Notice

Owner = TypeVar("Owner", Job, Project)


class SqlCostLimits:
    """Thread-safe. Raises Unavailable."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def save(
        self, owner: Owner, limit: CostLimit | None, events: Sequence[Event], notices: Sequence[Notice] = (), fence: int | None = None
    ) -> Owner | None:
        """Return the owner with its new limit; None if its limit has changed since it was read. Raises LeaseLost."""
        table, same = (JOBS, JOBS.c.id == owner.id) if isinstance(owner, Job) else (PROJECTS, PROJECTS.c.name == owner.name)
        changed = replace(owner, cost_limit=limit)
        old, new = (row(table, each, ["cost_limit"])["cost_limit"] for each in (owner, changed))
        with writing(self._engine) as connection:
            if fence is not None:
                guard(connection, fence)
            if not connection.execute(update(table).where(same, table.c.cost_limit == old).values(cost_limit=new)).rowcount:
                return None
            if isinstance(owner, Job):
                insert_events(connection, owner, events)
            add_notices(connection, notices)
            notify(connection)
        return changed
