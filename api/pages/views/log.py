"""Arranges log lines for a page. PURE."""

from __future__ import annotations

import heapq
import re
from dataclasses import dataclass
from itertools import groupby

from markupsafe import escape

from orchestrator.adapters.storage.log_search import LogSearchResult

MAX_BYTES = 90_000  # of HTML, so that the page stays below 100 kB
# Of the markup around the text.
LINE_BYTES = 14
MATCH_BYTES = 13
HEADING_BYTES = 60
UNPRINTABLE = re.compile(
    r"\x1b\[[0-?]*[ -/]*[@-~]|[\x00-\x08\x0b-\x1f\x7f\u202a-\u202e\u2066-\u2069]"
)


@dataclass(frozen=True)
class LogRow:
    """A line, split at the first match."""

    generation: int
    rank: int
    at: int
    before: str
    match: str
    after: str


def build_log_rows(found: LogSearchResult, search: str) -> list[LogRow]:
    """Return the newest lines that fit on a page, in time order.

    Without times, each rank's lines stay together. Rank 0 then comes last, because most scripts
    print their progress there.
    """
    pattern = re.compile(re.escape(search), re.IGNORECASE)
    kept = list[LogRow]()
    size = 0
    for line in found.lines:
        text = UNPRINTABLE.sub("", line.text)
        size += len(escape(text).encode()) + LINE_BYTES + MATCH_BYTES * bool(search)
        size += HEADING_BYTES * (not kept or kept[-1].generation != line.generation)
        if size > MAX_BYTES:
            break
        match = pattern.search(text)
        start, end = match.span() if match else (0, 0)
        kept.append(
            LogRow(line.generation, line.rank, line.at, text[:start], text[start:end], text[end:])
        )
    kept.reverse()
    by_rank = groupby(sorted(kept, key=lambda row: -row.rank), lambda row: row.rank)
    # A clock may jump back, so no sort.
    return [*heapq.merge(*([*own] for _, own in by_rank), key=lambda row: (row.generation, row.at))]
