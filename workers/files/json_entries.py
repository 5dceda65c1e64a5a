"""Splits a long JSON list of files into its entries. PURE.

Parsing such a list at once can take 50 times its size in memory.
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
    """Yield the text of each entry in a JSON list or object that arrives in ``chunks``.

    ``opening``, ``entry`` and ``closing`` are regular expressions for the start of the text, for
    one entry, and for its end. Raises ValueError where the text has another shape.
    """
    reader = _PatternReader(iter(chunks))
    if not reader.accept(re.compile(opening)):
        raise ValueError("the list has no beginning")
    pattern = re.compile(rb"\s*+(%b)" % entry)
    entry_after_comma = re.compile(rb"\s*+,\s*+(%b)" % entry)
    while match := reader.accept(pattern):
        yield match[1]
        pattern = entry_after_comma
    if not reader.accept(re.compile(closing)):
        raise ValueError("the list has no end")


class _PatternReader:
    """Matches regular expressions, one after the other, against a stream of bytes."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = chunks
        self._text = b""
        self._offset = 0

    def accept(self, pattern: re.Pattern[bytes]) -> re.Match[bytes] | None:
        """Match ``pattern`` at the current position, and move past it. Return None if it fails."""
        # Read ahead by the longest allowed entry, so that the end of a chunk cannot cut a match
        # short.
        while len(self._text) - self._offset < LONGEST_ENTRY and (chunk := next(self._chunks, b"")):
            self._text = self._text[self._offset :] + chunk
            self._offset = 0
        match = pattern.match(self._text, self._offset, self._offset + LONGEST_ENTRY)
        if match:
            self._offset = match.end()
        return match
