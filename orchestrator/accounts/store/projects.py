"""Projects in SQL, what their jobs hold, and who owns bundles and uploads."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from itertools import chain
from secrets import randbelow
from typing import Any

from pydantic import TypeAdapter
from pydantic_core import from_json
from sqlalchemy import Engine, delete, exists, func, select, update

from keepstep.protocol.reasons import EventReason
from orchestrator.accounts.model.projects import DEFAULT_PROJECT, Project
from orchestrator.database.engine import read_transaction, write_transaction
from orchestrator.database.results import name_columns
from orchestrator.database.rows import decode_columns, encode_row
from orchestrator.database.statements import insert_new
from orchestrator.database.tables import (
    ATTEMPTS,
    EVENTS,
    JOBS,
    META,
    OWNERS,
    PROJECTS,
    TARGETS,
)
from orchestrator.jobs.model.states import AttemptState, JobState

_PROJECT = TypeAdapter(Project)
_ALL = select(PROJECTS).order_by(PROJECTS.c.name)
_IS_LIVE_ATTEMPT = ATTEMPTS.c.state.in_(
    [state.value for state in AttemptState if state is not AttemptState.ENDED]
)


class SqlProjects:
    """Stores projects, and the owners of bundles and uploads.

    Every method is one transaction. Thread-safe. Raises Unavailable.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def all(self) -> dict[str, Project]:
        """Return all projects by name. The default project exists even without a row."""
        with read_transaction(self._engine) as connection:
            stored = [
                _PROJECT.validate_python(decode_columns(PROJECTS, name_columns(PROJECTS, columns)))
                for columns in connection.execute(_ALL)
            ]
        return {DEFAULT_PROJECT: Project(DEFAULT_PROJECT)} | {
            project.name: project for project in stored
        }

    def of_job(self, job_id: str) -> Project | None:
        """Return the project of a job; None if there is no such job."""
        for (name,) in self._read_rows(select(JOBS.c.project).where(JOBS.c.id == job_id)):
            return self.all().get(name, Project(name))
        return None

    def save(self, project: Project, changed: Collection[str]) -> None:
        """Add a project, or write its ``changed`` fields."""
        with write_transaction(self._engine) as connection:
            is_new = insert_new(connection, PROJECTS, [encode_row(PROJECTS, project)], ("name",))
            if changed and not is_new:
                connection.execute(
                    update(PROJECTS).where(PROJECTS.c.name == project.name),
                    encode_row(PROJECTS, project, changed),
                )

    def assign_uid(self, name: str, uids: range) -> int | None:
        """Return a project's uid.

        If it has none, give it one of ``uids`` that no project ever had; None if all are used.
        """
        # Start at a random uid. Otherwise other installations on the same machines, and restored
        # backups, would choose the same ones.
        start = randbelow(len(uids))
        with write_transaction(self._engine) as connection:
            # The project needs a row that we can lock, and the default project may have none yet.
            insert_new(connection, PROJECTS, [encode_row(PROJECTS, Project(name))], ("name",))
            current_uid: int | None = connection.execute(
                select(PROJECTS.c.uid).where(PROJECTS.c.name == name).with_for_update()
            ).scalar()
            if current_uid is not None:
                return current_uid
            for uid in chain(uids[start:], uids[:start]):
                # Inserting this key claims the uid, and fails if it is taken. The key outlives the
                # project, as the project's files on the nodes do.
                if insert_new(connection, META, [{"key": f"uid:{uid}", "value": name}], ("key",)):
                    connection.execute(
                        update(PROJECTS).where(PROJECTS.c.name == name).values(uid=uid)
                    )
                    return uid
        return None

    def remove(self, name: str) -> None:
        with write_transaction(self._engine) as connection:
            connection.execute(delete(OWNERS).where(OWNERS.c.owner == f"project:{name}"))
            connection.execute(delete(PROJECTS).where(PROJECTS.c.name == name))
            connection.execute(delete(TARGETS).where(TARGETS.c.project == name))

    def job_counts(self) -> dict[str, Counter[JobState]]:
        """Return by project how many of its jobs are in each state."""
        counts: dict[str, Counter[JobState]] = {}
        query = select(JOBS.c.project, JOBS.c.state, func.count())
        for project, state, count in self._read_rows(query.group_by(JOBS.c.project, JOBS.c.state)):
            counts.setdefault(project, Counter())[JobState(state)] = count
        return counts

    def held_gpus(self) -> list[tuple[str, str, int]]:
        """Return (project, node id, GPUs) for each node of each attempt that has not ended."""
        query = select(JOBS.c.project, ATTEMPTS.c.nodes, ATTEMPTS.c.gpus_per_node).join(
            JOBS, JOBS.c.id == ATTEMPTS.c.job_id
        )
        rows = self._read_rows(query.where(_IS_LIVE_ATTEMPT, ATTEMPTS.c.gpus_per_node > 0))
        return [
            (project, place["node_id"], gpus)
            for project, nodes, gpus in rows
            for place in from_json(nodes)
        ]

    def jobs_without_memory_limit(self) -> list[str]:
        """Return the ids of running jobs whose memory limit a node could not enforce.

        They serve as examples in a warning, so three are enough.
        """
        has_warning = exists().where(
            EVENTS.c.job_id == ATTEMPTS.c.job_id,
            EVENTS.c.reason == str(EventReason.MEMORY_NOT_LIMITED),
        )
        query = select(ATTEMPTS.c.job_id).where(_IS_LIVE_ATTEMPT, has_warning)
        return [job_id for (job_id,) in self._read_rows(query.order_by(ATTEMPTS.c.job_id).limit(3))]

    # An owner is "user:NAME" or "project:NAME". An item is the sha256 of a bundle, or the id of an
    # upload.

    def add_owner(self, item: str, owner: str) -> None:
        row = {"item": item, "owner": owner}
        with write_transaction(self._engine) as connection:
            insert_new(connection, OWNERS, [row], ("item", "owner"))

    def owners(self, item: str) -> set[str]:
        return {
            owner
            for (owner,) in self._read_rows(select(OWNERS.c.owner).where(OWNERS.c.item == item))
        }

    def forget(self, item: str) -> None:
        """Drop the owners of a bundle that was deleted."""
        with write_transaction(self._engine) as connection:
            connection.execute(delete(OWNERS).filter_by(item=item))

    def _read_rows(self, query: Any) -> list[Any]:
        with read_transaction(self._engine) as connection:
            return list(connection.execute(query))
