"""How all answers of the REST API show lists and times."""

from collections.abc import Sequence
from datetime import UTC, datetime

from pydantic import BaseModel, Field

from keepstep.protocol.sanitizing import LATEST_TIME
from orchestrator.errors import BadCursorError

PAGE_SIZE = 50  # of a list on a web page
BAD_CURSOR = "must be `next_cursor` from a page of this list"


class Page[Item](BaseModel):
    """One page of a list."""

    items: list[Item]
    next_cursor: str | None = Field(
        None, description="Pass this as `cursor` to get the next page. null on the last page."
    )


def paginate[Item](
    items: Sequence[Item], limit: int, cursor: str | None
) -> tuple[Sequence[Item], str | None]:
    """Return a page of a list in memory, and the next cursor, which is an index.

    Raises BadCursorError.
    """
    if cursor is not None and not (cursor.isascii() and cursor.isdigit() and len(cursor) < 10):
        raise BadCursorError(BAD_CURSOR)
    start = int(cursor or 0)
    end = start + limit
    next_cursor = str(end) if end < len(items) else None
    return items[start:end], next_cursor


def format_utc(at: float) -> str:
    """Format Unix seconds as ISO 8601 in UTC, with milliseconds and Z."""
    at = min(at, LATEST_TIME)  # a stored time may be older than this limit
    return datetime.fromtimestamp(at, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def format_log_time(nanoseconds: int) -> str | None:
    return format_utc(nanoseconds / 1e9) if nanoseconds else None


def format_optional_utc(at: float | None) -> str | None:
    return None if at is None else format_utc(at)
