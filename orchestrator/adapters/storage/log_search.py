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
    bytes_read = 0
    deadline = time.monotonic() + MAX_S
    for item in _scan_logs(logs, text.lower(), rank, generation):
        if bytes_read > MAX_BYTES or time.monotonic() > deadline:
            return LogSearchResult(lines, complete=False)
        # The scan yields matching lines, and between them the number of bytes that it has read.
        if isinstance(item, int):
            bytes_read += item
        elif len(lines) == limit:
            return LogSearchResult(lines, complete=False)
        else:
            lines.append(item)
    return LogSearchResult(lines, complete=True)


def _scan_logs(
    logs: LogStore, text: str, only_rank: int | None, only_generation: int | None
) -> Iterator[MatchedLine | int]:
    """Yield the lines that contain ``text``, newest generation first, with ranks taking turns.

    After each access to storage, also yield the number of bytes read, so that the caller can stop.
    """
    for attempt, generation in reversed(logs.generations()):
        if only_generation not in (None, generation):
            continue
        ranks = logs.ranks(attempt, generation, only_rank)
        # The listing took time too, so let the caller check its deadline.
        yield 0
        # The ranks share the bytes of one round. An empty text matches every line, so a much
        # smaller round fills the answer.
        bytes_per_rank = (ROUND_BYTES if text else LARGEST_BLOCK) // max(1, len(ranks))
        block_bytes = min(max(SMALLEST_BLOCK, bytes_per_rank), LARGEST_BLOCK)
        turns = deque(
            (rank, _scan_rank(log_files, text, block_bytes)) for rank, log_files in ranks.items()
        )
        while turns:
            rank, scan = turns.popleft()
            item = next(scan, None)
            if item is None:  # this rank's log is exhausted
                continue
            turns.append((rank, scan))
            if isinstance(item, int):
                yield item
            else:
                line, printed_at = item
                yield MatchedLine(attempt, generation, rank, line, printed_at)


def _scan_rank(
    log_files: Sequence[LogFile], text: str, block_bytes: int
) -> Iterator[tuple[str, int] | int]:
    """Yield a rank's lines that contain the lowercase ``text``, newest first, with their times.

    After each block, also yield its size in bytes.
    """
    block_start = log_size(log_files)
    for block in _read_whole_lines_backward(log_files, block_bytes):
        block_start -= len(block)
        # Most blocks have no match, so search a whole block before splitting it into lines.
        if block and text in block.decode("utf-8", "replace").lower():
            raw_lines = io.BytesIO(block).readlines()
            line_ends = [block_start + end for end in accumulate(map(len, raw_lines))]
            timed_lines = list(zip(raw_lines, read_line_times(log_files, line_ends), strict=True))
            for raw_line, printed_at in reversed(timed_lines):
                line = raw_line.decode("utf-8", "replace")
                if text not in line.lower():
                    continue
                # Search again in what a terminal shows: a progress bar may overwrite the match.
                shown = render_line(line).rstrip("\r\n")
                index = shown.lower().find(text)
                if index >= 0:
                    yield _excerpt(shown, index), printed_at
        yield len(block)


def _read_whole_lines_backward(log_files: Sequence[LogFile], length: int) -> Iterator[bytes]:
    """Yield a log in blocks of about ``length`` bytes that start with a line, the last one first.

    Splits lines above LONGEST_LINE.
    """
    partial_line = b""
    for _, _, block in read_backward(log_files, length):
        data = block + partial_line
        # The first line may begin in the earlier block, which we read next. Hold it back until
        # then.
        first_line_end = data.find(b"\n") + 1 or len(data)
        partial_line = data[:first_line_end] if first_line_end <= LONGEST_LINE else b""
        yield data[len(partial_line) :]
    yield partial_line


def _excerpt(line: str, at: int) -> str:
    """Shorten a long line to the part around index ``at``."""
    start = max(0, min(at - MAX_CHARACTERS // 2, len(line) - MAX_CHARACTERS))
    end = start + MAX_CHARACTERS
    prefix = "…" if start > 0 else ""
    suffix = "…" if end < len(line) else ""
    return prefix + line[start:end] + suffix
