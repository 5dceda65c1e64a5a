"""Users and their tokens in SQL. Only the SHA-256 of a token is stored."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

from sqlalchemy import Connection, Engine, bindparam, delete, insert, select, update

from orchestrator.accounts.model.permissions import (
    ALL_PROJECTS,
    TokenRecord,
    UserRecord,
    UserRole,
)
from orchestrator.accounts.model.projects import Project
from orchestrator.database.engine import read_transaction, write_transaction
from orchestrator.database.results import name_columns
from orchestrator.database.rows import decode_columns, encode_row, escape_for_text_column
from orchestrator.database.statements import insert_new
from orchestrator.database.tables import OWNERS, PROJECTS, TARGETS, TOKENS, USED_TICKETS, USERS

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
