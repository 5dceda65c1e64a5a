"""Finds the newest lines of a job's logs that contain a text.

- A search reads a limited amount, however large the logs are, and says whether it saw everything.
- Ranks take turns, so one rank that floods its log does not hide the others.
"""

from __future__ import annotations

import io
import time
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate

from orchestrator.adapters.storage.logs import (
    LONGEST_LINE,
    LogFile,
    LogStore,
    log_size,
    read_backward,
    read_line_times,
)
from workers.logs.progress_bars import render_line

MAX_LINES = 1000
MAX_BYTES = 128 * 1024**2
MAX_S = 5.0  # for slow storage and for very many files
MAX_CHARACTERS = 1000  # of one line
# What all ranks together read in one turn, within the next limits per rank.
ROUND_BYTES = 4 * 1024**2
SMALLEST_BLOCK = 4096
LARGEST_BLOCK = 256 * 1024


@dataclass(frozen=True)
class MatchedLine:
    attempt: int
    generation: int
    rank: int
    text: str
    at: int  # Unix nanoseconds; 0: unknown


@dataclass(frozen=True)
class LogSearchResult:
    """The log lines that a search has found.

    ``lines``: newest first. ``complete``: the search reached the beginning of the logs.
    """

    lines: list[MatchedLine]
    complete: bool


def search_logs(
    logs: LogStore,
    text: str,
    rank: int | None = None,
    generation: int | None = None,
    limit: int = MAX_LINES,
) -> LogSearchResult:
    """Return the newest lines of all attempts that contain ``text``, ignoring case.

    Raises OSError.
    """
    lines: list[MatchedLine] = []
    read = 0
    deadline = time.monotonic() + MAX_S
    for item in _scan(logs, text.lower(), rank, generation):
        if (
            read > MAX_BYTES
            or time.monotonic() > deadline
            or (isinstance(item, MatchedLine) and len(lines) == limit)
        ):
            return LogSearchResult(lines, complete=False)
        if isinstance(item, MatchedLine):
            lines.append(item)
        else:
            read += item
    return LogSearchResult(lines, complete=True)


def _scan(
    logs: LogStore, text: str, rank: int | None, generation: int | None
) -> Iterator[MatchedLine | int]:
    """Yield matching lines, and the number of bytes after each access to storage."""
    for pair in reversed(logs.generations()):
        if generation not in (None, pair[1]):
            continue
        ranks = logs.ranks(*pair, rank)
        yield 0
        # Without a text, the first few bytes fill the answer.
        share = (ROUND_BYTES if text else LARGEST_BLOCK) // max(1, len(ranks))
        block = min(max(SMALLEST_BLOCK, share), LARGEST_BLOCK)
        turns = deque((number, _matches(parts, text, block)) for number, parts in ranks.items())
        while turns:
            number, matches = turns.popleft()
            item = next(matches, None)
            if item is not None:
                turns.append((number, matches))
                yield item if isinstance(item, int) else MatchedLine(*pair, number, *item)


def _matches(parts: Sequence[LogFile], text: str, block: int) -> Iterator[tuple[str, int] | int]:
    start = log_size(parts)
    for data in _whole_lines(parts, block):
        start -= len(data)
        if data and text in data.decode("utf-8", "replace").lower():
            lines = io.BytesIO(data).readlines()
            for raw, at in reversed(
                [
                    *zip(
                        lines,
                        read_line_times(
                            parts, [start + end for end in accumulate(map(len, lines))]
                        ),
                        strict=True,
                    )
                ]
            ):
                line = raw.decode("utf-8", "replace")
                if (
                    text in line.lower()
                    and (index := (line := render_line(line).rstrip("\r\n")).lower().find(text))
                    >= 0
                ):
                    yield _excerpt(line, index), at
        yield len(data)


def _whole_lines(parts: Sequence[LogFile], length: int) -> Iterator[bytes]:
    """Yield a log in blocks of about ``length`` bytes that start with a line, the last one first.

    Splits lines above LONGEST_LINE.
    """
    rest = b""
    for _, _, block in read_backward(parts, length):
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
