"""Finds keys that occur twice in a mapping.

Readers of JSON and YAML disagree about these: they take the first value, the last, or both.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

TWICE = "is given twice; remove one"
LONGEST_PATH = 300  # characters; a path is copied for each entry below it


class KeyValuePairs(list[tuple[Any, Any]]):
    """A mapping as it was written, with all its duplicate keys."""


def find_duplicate_keys(value: Any, path: str = "") -> Iterator[str]:
    """Yield the dotted paths of duplicate keys, without looking below them.

    Under `secrets`, a secret value may stand in the place of a key. So validate first, or do not
    show the key.
    """
    if isinstance(value, KeyValuePairs):
        counts = Counter(name for name, _ in value)
        yield from (_extend_path(path, name) for name, count in counts.items() if count > 1)
        children: Iterable[tuple[Any, Any]] = [
            (name, item) for name, item in value if counts[name] == 1
        ]
    else:
        children = enumerate(value) if isinstance(value, list) else ()
    for name, item in children:
        yield from find_duplicate_keys(item, f"{_extend_path(path, name)}.")


def _extend_path(path: str, name: object) -> str:
    """Return ``path + name``, cut off with "..." after LONGEST_PATH characters."""
    extended = path + str(name)[: LONGEST_PATH + 1]
    return extended if len(extended) <= LONGEST_PATH else f"{extended[:LONGEST_PATH]}..."
