"""Opaque cursors for paged lists.

A cursor holds the key of a page's last row, so new rows never shift the next page. PURE.
"""

from __future__ import annotations

import base64
import binascii
import json

from orchestrator.errors import BadCursorError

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
    except (ValueError, TypeError, binascii.Error):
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
