"""Users, projects, what they own, and the audit log in SQL.

Only the SHA-256 of a token is stored. KeepStep never deletes an audit entry, and changes one only
to add its outcome.
"""

import dataclasses
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain
from secrets import randbelow
from typing import Any

from pydantic import TypeAdapter
from pydantic_core import from_json
from sqlalchemy import (
    Connection,
    Double,
    Engine,
    bindparam,
    cast,
    delete,
    exists,
    func,
    insert,
    select,
    update,
)

from keepstep.protocol.reasons import EventReason
from orchestrator.accounts.model import (
    ALL_PROJECTS,
    DEFAULT_PROJECT,
    AuditRecord,
    Project,
    TokenRecord,
    UserRecord,
    UserRole,
)
from orchestrator.accounts.rules import UserLimits
from orchestrator.database.engine import read_transaction, write_transaction
from orchestrator.database.rows import (
    decode_columns,
    decode_cursor,
    encode_cursor,
    encode_row,
    escape_for_text_column,
    name_columns,
)
from orchestrator.database.statements import insert_new
from orchestrator.database.tables import (
    ATTEMPTS,
    AUDIT,
    CHECKPOINTS,
    EVENTS,
    JOBS,
    META,
    OWNERS,
    PROJECTS,
    TARGETS,
    TOKENS,
    USED_TICKETS,
    USERS,
)
from orchestrator.errors import RefusedError
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import AttemptState, JobState

_ADD = insert(AUDIT).returning(AUDIT.c.id)


class SqlAudit:
    """Stores the audit log. Every method is one transaction. Thread-safe. Raises Unavailable."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def add(self, entry: AuditRecord) -> int:
        """Add an entry and return its id."""
        with write_transaction(self._engine) as connection:
            return int(connection.execute(_ADD, encode_row(AUDIT, entry)).scalar_one())

    def finish(self, entry_id: int, status: int, facts: Mapping[str, str]) -> None:
        """Add the outcome of a request to its entry: the HTTP ``status``, and other columns."""
        with write_transaction(self._engine) as connection:
            connection.execute(
                update(AUDIT).where(AUDIT.c.id == entry_id),
                {"status": status, **{k: escape_for_text_column(v) for k, v in facts.items()}},
            )

    def page(
        self, filters: Mapping[str, str], since: float | None, limit: int, after: str | None
    ) -> tuple[list[AuditRecord], str | None]:
        """Return a page of entries, newest first, and the next cursor.

        ``filters``: the value that each named column must have. ``since``: Unix seconds. ``after``:
        the cursor from the previous page. Raises BadCursorError.
        """
        # Characters that a text column cannot hold are stored escaped, so escape the filters too.
        query = select(AUDIT).filter_by(
            **{name: escape_for_text_column(wanted) for name, wanted in filters.items()}
        )
        if since is not None:
            query = query.where(AUDIT.c.at >= since)
        if after is not None:
            (last_id,) = decode_cursor("audit", after, (int,))
            query = query.where(AUDIT.c.id < last_id)
        # One more row shows whether another page follows.
        query = query.order_by(AUDIT.c.id.desc()).limit(limit + 1)
        with read_transaction(self._engine) as connection:
            entries = [AuditRecord(**row) for row in connection.execute(query).mappings()]
        next_cursor = None
        if len(entries) > limit:
            next_cursor = encode_cursor("audit", (entries[limit - 1].id or 0,))
        return entries[:limit], next_cursor


def add_entries(connection: Connection, entries: Iterable[AuditRecord]) -> None:
    """Record KeepStep's own changes, in the transaction that makes them."""
    rows = [encode_row(AUDIT, entry) for entry in entries]
    if rows:
        connection.execute(insert(AUDIT), rows)


_WAITING = (JobState.PENDING.value, JobState.SUSPENDED.value)


def enforce_user_limits(connection: Connection, job: Job, limits: UserLimits) -> None:
    """Raise RefusedError ``too_many_jobs`` or ``storage_limit`` if the user may add no such job."""
    # Lock the user, so that concurrent submits see each other.
    connection.execute(select(USERS.c.name).filter_by(name=job.user).with_for_update())
    problem = limits.explain_full_queue(job.user, _count_waiting_jobs(connection, job.user))
    if problem:
        raise RefusedError("too_many_jobs", problem)
    problem = limits.explain_full_storage(job.user, _sum_stored_bytes(connection, job.user))
    if problem:
        raise RefusedError("storage_limit", problem)


def _count_waiting_jobs(connection: Connection, user: str) -> int:
    query = select(func.count()).where(JOBS.c.user == user, JOBS.c.state.in_(_WAITING))
    return connection.execute(query).scalar_one()


def _sum_stored_bytes(connection: Connection, user: str) -> float:
    """Return the bytes of a user's checkpoints."""
    # The jobs themselves report the sizes of checkpoints, so we cannot trust those. Add them as
    # floats, because a sum of integers could overflow, and leave out negative ones.
    reported = cast(CHECKPOINTS.c.bytes, Double)
    checkpoint_bytes = (
        select(func.sum(reported))
        .join_from(JOBS, CHECKPOINTS)
        .where(JOBS.c.user == user, reported > 0)
    )
    return float(connection.scalar(checkpoint_bytes) or 0)


# A day longer than a session is valid, because the clocks of servers differ.
KEEP_TICKETS_S = 8 * 24 * 3600
_TOKEN_COLUMNS = [TOKENS.c[field.name] for field in dataclasses.fields(TokenRecord)]
_TOKEN_WITH_USER = select(*_TOKEN_COLUMNS, USERS).join(USERS, USERS.c.name == TOKENS.c.user)
_FIND_TOKEN_BY = {
    name: _TOKEN_WITH_USER.where(TOKENS.c[name] == bindparam("given")) for name in ("id", "sha256")
}


class SqlAccounts:
    """Stores users, their tokens, and used tickets. Every method is one transaction.

    Thread-safe. Raises Unavailable.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def users(self) -> list[UserRecord]:
        with read_transaction(self._engine) as connection:
            return [
                _decode_user(row)
                for row in connection.execute(select(USERS).order_by(USERS.c.name))
            ]

    def user(self, name: str) -> UserRecord | None:
        with read_transaction(self._engine) as connection:
            row = connection.execute(
                select(USERS).where(USERS.c.name == escape_for_text_column(name))
            ).first()
        return None if row is None else _decode_user(row)

    def add_user(self, user: UserRecord, token: TokenRecord, sha256: str) -> bool:
        """Add a user with a first token, and any of their projects that is new.

        Return False if the name is taken.
        """
        with write_transaction(self._engine) as connection:
            if not insert_new(connection, USERS, [encode_row(USERS, user)], ("name",)):
                return False
            _add_projects(connection, user)
            connection.execute(insert(TOKENS), encode_row(TOKENS, token) | {"sha256": sha256})
        return True

    def save_user(self, user: UserRecord) -> None:
        """Change a user's role and projects."""
        with write_transaction(self._engine) as connection:
            _add_projects(connection, user)
            connection.execute(
                update(USERS).where(USERS.c.name == user.name),
                encode_row(USERS, user, ("role", "projects")),
            )

    def remove_user(self, name: str) -> None:
        """Remove a user with all tokens, and the targets for their own jobs.

        Also forget which bundles and uploads the user owns, so that a later user of
        that name does not inherit them.
        """
        with write_transaction(self._engine) as connection:
            connection.execute(delete(OWNERS).where(OWNERS.c.owner == f"user:{name}"))
            connection.execute(delete(TARGETS).where(TARGETS.c.user == name))
            connection.execute(delete(TOKENS).where(TOKENS.c.user == name))
            connection.execute(delete(USERS).where(USERS.c.name == name))

    def tokens(self, user: str | None) -> list[TokenRecord]:
        """Return the tokens of a user, or (None) of all, oldest first."""
        query = select(*_TOKEN_COLUMNS).order_by(TOKENS.c.created_at, TOKENS.c.id)
        if user is not None:
            query = query.where(TOKENS.c.user == user)
        with read_transaction(self._engine) as connection:
            return [TokenRecord(**row) for row in connection.execute(query).mappings()]

    def add_token(self, token: TokenRecord, sha256: str, expired_before: float) -> None:
        """Add a token, and forget those that expired before the Unix time ``expired_before``."""
        with write_transaction(self._engine) as connection:
            connection.execute(delete(TOKENS).where(TOKENS.c.expires_at < expired_before))
            connection.execute(insert(TOKENS), encode_row(TOKENS, token) | {"sha256": sha256})

    def remove_token(self, token_id: str) -> None:
        with write_transaction(self._engine) as connection:
            connection.execute(delete(TOKENS).where(TOKENS.c.id == token_id))

    def find_token(self, by: str, given: str) -> tuple[TokenRecord, UserRecord] | None:
        """Return a token, even if it has expired, and its user.

        ``by`` names the column that must equal ``given``: "id" or "sha256".
        """
        with read_transaction(self._engine) as connection:
            row = connection.execute(
                _FIND_TOKEN_BY[by], {"given": escape_for_text_column(given)}
            ).first()
        if row is None:
            return None
        # The row has the token's columns, then the user's.
        fields = {column.name: item for column, item in zip(_TOKEN_COLUMNS, row, strict=False)}
        return TokenRecord(**fields), _decode_user(row[len(_TOKEN_COLUMNS) :])

    def note_use(self, token_id: str, now: float) -> None:
        with write_transaction(self._engine) as connection:
            connection.execute(
                update(TOKENS).where(TOKENS.c.id == token_id).values(last_used_at=now)
            )

    def use_ticket(self, ticket_id: str, now: float) -> bool:
        """Mark a login link, a form or a session as used up. Return False if it already was."""
        is_old = USED_TICKETS.c.used_at < now - KEEP_TICKETS_S
        with write_transaction(self._engine) as connection:
            connection.execute(delete(USED_TICKETS).where(is_old))
            return insert_new(connection, USED_TICKETS, [{"id": ticket_id, "used_at": now}], ["id"])

    def is_ticket_used(self, ticket_id: str) -> bool:
        query = select(USED_TICKETS.c.id).where(USED_TICKETS.c.id == ticket_id)
        with read_transaction(self._engine) as connection:
            return connection.scalar(query) is not None


def _decode_user(columns: Sequence[Any]) -> UserRecord:
    fields = decode_columns(USERS, name_columns(USERS, columns))
    return UserRecord(
        fields["name"], UserRole(fields["role"]), tuple(fields["projects"]), fields["created_at"]
    )


def _add_projects(connection: Connection, user: UserRecord) -> None:
    """Create those of the user's projects that do not exist yet. ALL_PROJECTS is a wildcard."""
    insert_new(
        connection,
        PROJECTS,
        [encode_row(PROJECTS, Project(name)) for name in user.projects if name != ALL_PROJECTS],
        ("name",),
    )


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
