"""The audit log. KeepStep never deletes an entry, and changes one only to add its outcome."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from sqlalchemy import Connection, Engine, insert, select, update

from orchestrator.accounts.model.permissions import AuditRecord
from orchestrator.database import cursors
from orchestrator.database.engine import read_transaction, write_transaction
from orchestrator.database.rows import encode_row, escape_for_text_column
from orchestrator.database.tables import AUDIT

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
            (last_id,) = cursors.decode_cursor("audit", after, (int,))
            query = query.where(AUDIT.c.id < last_id)
        # One more row shows whether another page follows.
        query = query.order_by(AUDIT.c.id.desc()).limit(limit + 1)
        with read_transaction(self._engine) as connection:
            entries = [AuditRecord(**row) for row in connection.execute(query).mappings()]
        next_cursor = None
        if len(entries) > limit:
            next_cursor = cursors.encode_cursor("audit", (entries[limit - 1].id or 0,))
        return entries[:limit], next_cursor


def add_entries(connection: Connection, entries: Iterable[AuditRecord]) -> None:
    """Record KeepStep's own changes, in the transaction that makes them."""
    rows = [encode_row(AUDIT, entry) for entry in entries]
    if rows:
        connection.execute(insert(AUDIT), rows)
