"""Turns query results into lists of dataclasses."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any, TypeVar

from sqlalchemy import Select, Table, literal, select

from orchestrator.database.rows import decode_row
from orchestrator.errors import UnreadableRecordError

_log = logging.getLogger(__name__)
T = TypeVar("T")


def select_without(table: Table, **empty: str) -> Select[Any]:
    """Select whole rows, but with ``empty`` values in place of these large columns."""
    return select(
        *(
            literal(empty[column.name]).label(column.name) if column.name in empty else column
            for column in table.columns
        )
    )


def name_columns(table: Table, columns: Sequence[Any]) -> dict[str, Any]:
    return dict(zip(table.columns.keys(), columns, strict=True))


def decode_readable_rows(cls: type[T], table: Table, rows: Sequence[Sequence[Any]]) -> list[T]:
    """Return the readable rows.

    Unreadable ones are logged and skipped, so that the rest of a list stays visible.
    """
    items = []
    for columns in rows:
        try:
            items.append(decode_row(cls, table, name_columns(table, columns)))
        except UnreadableRecordError as error:
            _log.exception("%s; lists leave it out", error, extra={"job": error.job_id})
    return items
