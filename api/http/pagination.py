"""Pages of lists."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Generic, TypeVar

from pydantic import BaseModel, Field

from orchestrator.errors import BadCursorError

PAGE_SIZE = 50  # of a list on a web page
BAD_CURSOR = "must be `next_cursor` from a page of this list"
Item = TypeVar("Item")


class Page(BaseModel, Generic[Item]):
    """One page of a list."""

    items: list[Item]
    next_cursor: str | None = Field(
        None, description="Pass this as `cursor` to get the next page. null on the last page."
    )


def paginate(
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
