"""Finds the newest lines of a job's logs that contain a text.

- A search reads a limited amount, however large the logs are, and says whether it saw everything.
- Ranks take turns, so one rank that floods its log does not hide the others.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from orchestrator.adapters.storage.logs import LONGEST_LINE, LogStore, Part
from workers.logs.progress_bars import folded

MAX_LINES = 1000
MAX_BYTES = 128 * 1024**2
MAX_S = 5.0  # for slow storage and for very many files
MAX_CHARACTERS = 1000  # of one line
ROUND_BYTES = 4 * 1024**2  # what all ranks together read in one turn, within the next limits per rank
SMALLEST_BLOCK, LARGEST_BLOCK = 4096, 256 * 1024


@dataclass(frozen=True)
class Line:
    attempt: int
    generation: int
    rank: int
    text: str


@dataclass(frozen=True)
class Found:
    """``lines``: newest first. ``complete``: the search reached the beginning of the logs."""

    lines: list[Line]
    complete: bool


def search(logs: LogStore, text: str, rank: int | None = None, generation: int | None = None, limit: int = MAX_LINES) -> Found:
    """Return the newest lines of all attempts that contain ``text``, ignoring case. Raises OSError."""
    lines: list[Line] = []
    read, deadline = 0, time.monotonic() + MAX_S
    for item in _scan(logs, text.lower(), rank, generation):
        if read > MAX_BYTES or time.monotonic() > deadline or (isinstance(item, Line) and len(lines) == limit):
            return Found(lines, complete=False)
        if isinstance(item, Line):
            lines.append(item)
        else:
            read += item
    return Found(lines, complete=True)


def _scan(logs: LogStore, text: str, rank: int | None, generation: int | None) -> Iterator[Line | int]:
    """Yield matching lines, and the number of bytes after each access to storage."""
    for pair in reversed(logs.generations()):
        if generation not in (None, pair[1]):
            continue
        ranks = {number: parts for number, parts in logs.ranks(*pair).items() if rank in (None, number)}
        yield 0
        share = (ROUND_BYTES if text else LARGEST_BLOCK) // max(1, len(ranks))  # without a text, the first few bytes fill the answer
        block = min(max(SMALLEST_BLOCK, share), LARGEST_BLOCK)
        turns = deque((number, _matches(logs, parts, text, block)) for number, parts in ranks.items())
        while turns:
            number, matches = turns.popleft()
            if (item := next(matches, None)) is not None:
                turns.append((number, matches))
                yield Line(*pair, number, item) if isinstance(item, str) else item


def _matches(logs: LogStore, parts: Sequence[Part], text: str, block: int) -> Iterator[str | int]:
    for data in _whole_lines(logs.backward(parts, block)):
        decoded = data.decode("utf-8", "replace")
        if decoded and text in decoded.lower():
            for raw in reversed(decoded.removesuffix("\n").split("\n")):
                if text in raw.lower() and (at := (line := folded(raw + "\n").rstrip("\r\n")).lower().find(text)) >= 0:
                    yield _excerpt(line, at)
        yield len(data)


def _whole_lines(blocks: Iterator[bytes]) -> Iterator[bytes]:
    """Move the borders between ``blocks``, which come last first, to the starts of lines. Splits lines above LONGEST_LINE."""
    rest = b""
    for block in blocks:
        data = block + rest
        border = data.find(b"\n") + 1 or len(data)
        rest = data[:border] if border <= LONGEST_LINE else b""
        yield data[len(rest) :]
    yield rest


def _excerpt(line: str, at: int) -> str:
    """Shorten a long line to the part around index ``at``."""
    start = max(0, min(at - MAX_CHARACTERS // 2, len(line) - MAX_CHARACTERS))
    end = start + MAX_CHARACTERS
    return "…" * (start > 0) + line[start:end] + "…" * (end < len(line))
