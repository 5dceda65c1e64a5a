"""Splits a long JSON list of files into its entries, because parsing it at once can take 50 times
its size.

PURE.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

STRING = rb'"(?:[^"\\]++|\\.)*+"'
FLAT_OBJECT = rb'\{(?:[^"{}]++|%b)*+\}' % STRING
LONGEST_ENTRY = 256 << 10  # bytes; enough for the deepest path, with every character escaped


def split_entries(
    chunks: Iterable[bytes], opening: bytes, entry: bytes, closing: bytes
) -> Iterator[bytes]:
    """Yield the text of each entry.

    The last three arguments are patterns. Raises ValueError where the text has another shape.
    """
    reader = _PatternReader(iter(chunks))
    if not reader.accept(re.compile(opening)):
        raise ValueError("the list has no beginning")
    pattern = re.compile(rb"\s*+(%b)" % entry)
    following = re.compile(rb"\s*+,\s*+(%b)" % entry)
    while found := reader.accept(pattern):
        yield found[1]
        pattern = following
    if not reader.accept(re.compile(closing)):
        raise ValueError("the list has no end")


class _PatternReader:
    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = chunks
        self._text = b""
        self._offset = 0

    def accept(self, pattern: re.Pattern[bytes]) -> re.Match[bytes] | None:
        while len(self._text) - self._offset < LONGEST_ENTRY and (chunk := next(self._chunks, b"")):
            self._text = self._text[self._offset :] + chunk
            self._offset = 0
        found = pattern.match(self._text, self._offset, self._offset + LONGEST_ENTRY)
        if found:
            self._offset = found.end()
        return found
