"""Converts dataclasses to rows and back, and the keys of rows to the cursors of paged lists.

``decode_row(cls, table, encode_row(table, x)) == x``.

Characters that a database rejects (NUL, lone surrogates) are stored as escapes, so a rank's raw
output never makes a write fail.

A cursor holds the key of a page's last row, so new rows never shift the next page.
"""

import base64
import binascii
import json
import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, fields, is_dataclass
from functools import cache, lru_cache
from typing import Any

from pydantic import TypeAdapter
from pydantic_core import PydanticSerializationError, from_json, to_json
from sqlalchemy import Select, Table, literal, select

from keepstep.protocol.sanitizing import escape_text
from orchestrator.database.tables import JOBS, STATUS
from orchestrator.errors import BadCursorError, UnreadableRecordError
from orchestrator.jobs.model.entities import Attempt, Job, JobEvent, TrackedCheckpoint
from orchestrator.jobs.spec.job_spec import JobSpec
from orchestrator.jobs.spec.value_types import STORED
from workers.contract.messages import Incident, RankReport

_log = logging.getLogger(__name__)

CursorKey = tuple[int | float | str, ...]


def encode_cursor(kind: str, key: CursorKey) -> str:
    """Return a cursor that continues the list ``kind`` after ``key``."""
    payload = json.dumps([kind, *key], separators=(",", ":")).encode()
    return base64.urlsafe_b64encode(payload).decode().rstrip("=")


def decode_cursor(kind: str, cursor: str, shape: tuple[type, ...]) -> CursorKey:
    """Return the key in ``cursor``.

    Raises BadCursorError unless ``encode_cursor`` made it for the list ``kind`` with a key of types
    ``shape``.
    """
    try:
        # ``encode_cursor`` strips the padding of base64, so put it back.
        padded = cursor.encode("ascii") + b"=" * (-len(cursor) % 4)
        made_for, *key = json.loads(base64.b64decode(padded, altchars=b"-_", validate=True))
    except ValueError, TypeError, binascii.Error:
        # Malformed text gets the same error below as a cursor of another list.
        made_for = None
        key = []
    if made_for != kind or tuple(map(type, key)) != shape or not all(map(_is_storable, key)):
        raise BadCursorError(
            f"not valid for the list of {kind}; "
            "send next_cursor from the previous page unchanged, or leave it out"
        )
    return tuple(key)


def _is_storable(part: int | float | str) -> bool:
    """Return whether both databases can compare a column with ``part``."""
    if isinstance(part, str):
        return part.isascii() and part.isprintable()
    return abs(part) < 2**63  # neither NaN nor infinite


_ADAPTERS: dict[type, TypeAdapter[Any]] = {
    cls: TypeAdapter(cls) for cls in (Job, Attempt, JobEvent, Incident, TrackedCheckpoint)
}
_RANKS = TypeAdapter(tuple[RankReport, ...])
MANY_RANKS_CHARS = 250_000  # characters; about 256 ranks
_STATUS_FIELDS = tuple(field.name for field in fields(Job) if field.name not in JOBS.columns)


def encode_row(table: Table, value: Any, names: Collection[str] | None = None) -> dict[str, Any]:
    """Return the fields of ``value`` as a row of ``table``, or only those in ``names``.

    Columns for which ``value`` has no field are left out. So is an ``id`` of None, so that the
    database assigns one.
    """
    is_json = _flag_json_columns(table)
    row = {}
    for name in is_json if names is None else names:
        if table is JOBS and name == STATUS:
            item: Any = {field: getattr(value, field) for field in _STATUS_FIELDS}
        elif hasattr(value, name) and (name != "id" or value.id is not None):
            item = getattr(value, name)
        else:
            continue
        row[name] = encode_json(item) if is_json[name] else escape_for_text_column(item)
    return row


def require_readable(cls: type, table: Table, records: Iterable[Any]) -> list[dict[str, Any]]:
    """Return the rows of the ``records``.

    Raises UnreadableRecordError if one could not be read back whole.
    """
    rows = [encode_row(table, record) for record in records]
    for columns in rows:
        decode_row(cls, table, columns)
    return rows


def decode_row[T](cls: type[T], table: Table, columns: Mapping[str, Any]) -> T:
    """Return the ``cls`` that is stored in ``columns``. Raises UnreadableRecordError."""
    try:
        values = decode_columns(table, columns)
        if table is JOBS:
            values |= values.pop(STATUS)
        loaded: T = _ADAPTERS[cls].validate_python(values)
    except (ValueError, TypeError) as error:
        raise UnreadableRecordError(
            columns["id" if cls is Job else "job_id"], table.name
        ) from error
    return loaded


def decode_columns(table: Table, columns: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``columns`` with their JSON parsed. Raises ValueError."""
    is_json = _flag_json_columns(table)
    return {
        name: _decode_json(name, item) if is_json[name] else item for name, item in columns.items()
    }


@cache
def _flag_json_columns(table: Table) -> dict[str, bool]:
    """Map each column name to whether the column holds JSON."""
    return {column.name: bool(column.info.get("json")) for column in table.columns}


def escape_for_text_column(item: Any) -> Any:
    """Return ``item`` with all characters escaped that a text column cannot hold."""
    return escape_text(str(item)) if isinstance(item, str) else item


def encode_json(item: Any) -> str:
    """Return ``item`` as JSON, with escapes for characters that cannot be encoded."""
    try:
        return to_json(item, inf_nan_mode="strings").decode()
    except PydanticSerializationError:
        return to_json(_escape_nested(item), inf_nan_mode="strings").decode()


def _escape_nested(item: Any) -> Any:
    """Return ``item`` as plain dicts and lists, with all texts escaped for a text column."""
    if is_dataclass(item) and not isinstance(item, type):
        item = asdict(item)
    if isinstance(item, Mapping):
        return {escape_for_text_column(key): _escape_nested(inner) for key, inner in item.items()}
    if isinstance(item, list | tuple):
        return [_escape_nested(inner) for inner in item]
    return escape_for_text_column(item)


def _decode_json(name: str, text: str) -> Any:
    # Only long lists of ranks are worth a place in the small cache.
    if name == "ranks" and len(text) > MANY_RANKS_CHARS:
        return _parse_many_ranks(text)
    # The spec's strict types accept a list as a tuple only when they parse JSON themselves.
    return _parse_spec(text) if name == "spec" else from_json(text)


# Ranks change seldom, but each reconciler pass and each page of a list reads them.
@lru_cache(maxsize=8)
def _parse_many_ranks(text: str) -> tuple[RankReport, ...]:
    return _RANKS.validate_python(from_json(text))


@lru_cache(maxsize=5000)  # a row is read again after each change, but its spec rarely changes
def _parse_spec(text: str) -> JobSpec:
    return JobSpec.model_validate_json(text, context=STORED)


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


def decode_readable_rows[T](cls: type[T], table: Table, rows: Sequence[Sequence[Any]]) -> list[T]:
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
