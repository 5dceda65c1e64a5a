"""Finds names that occur twice in a mapping, of which readers of JSON and YAML take the first, the
last or both.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

TWICE = "is given twice; remove one"
LONGEST_PATH = 300  # characters; a path is copied for each entry below it


class KeyValuePairs(list[tuple[Any, Any]]):
    """A mapping as it was written."""


def find_duplicate_keys(value: Any, path: str = "") -> Iterator[str]:
    """Yield dotted names. What lies below one that occurs twice is left out.

    Under `secrets`, a value may stand in the place of a name: validate first, or do not show it."""
    if isinstance(value, KeyValuePairs):
        counts = Counter(name for name, _ in value)
        yield from (_extend_path(path, name) for name, count in counts.items() if count > 1)
        inner: Iterable[tuple[Any, Any]] = [
            (name, item) for name, item in value if counts[name] == 1
        ]
    else:
        inner = enumerate(value) if isinstance(value, list) else ()
    for name, item in inner:
        yield from find_duplicate_keys(item, f"{_extend_path(path, name)}.")


def _extend_path(path: str, name: object) -> str:
    extended = path + str(name)[: LONGEST_PATH + 1]
    return extended if len(extended) <= LONGEST_PATH else f"{extended[:LONGEST_PATH]}..."
