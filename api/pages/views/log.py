"""Arranges log lines for a page. PURE."""

from __future__ import annotations

import heapq
import re
from dataclasses import dataclass
from itertools import groupby

from markupsafe import escape

from orchestrator.adapters.storage.log_search import LogSearchResult

MAX_BYTES = 90_000  # of HTML, so that the page stays below 100 kB
# The size of the markup around a line, around a match, and for a generation's heading.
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


def build_log_rows(result: LogSearchResult, search: str) -> list[LogRow]:
    """Return the newest lines that fit on a page, in time order.

    Without times, each rank's lines stay together. Rank 0 then comes last, because most scripts
    print their progress there.
    """
    pattern = re.compile(re.escape(search), re.IGNORECASE)
    kept = list[LogRow]()
    page_bytes = 0
    for line in result.lines:
        text = UNPRINTABLE.sub("", line.text)
        # Estimate the HTML of this line: its text, its markup, and a heading if the ranks have
        # restarted here.
        page_bytes += len(escape(text).encode()) + LINE_BYTES
        if search:
            page_bytes += MATCH_BYTES
        if not kept or kept[-1].generation != line.generation:
            page_bytes += HEADING_BYTES
        if page_bytes > MAX_BYTES:
            break
        match = pattern.search(text)
        start, end = match.span() if match else (0, 0)
        kept.append(
            LogRow(line.generation, line.rank, line.at, text[:start], text[start:end], text[end:])
        )
    kept.reverse()  # the search has returned the newest first
    by_rank = groupby(sorted(kept, key=lambda row: -row.rank), lambda row: row.rank)
    rows_of_ranks = [list(rows) for _, rows in by_rank]
    # Merge instead of sorting, so that a rank's lines keep their order if its clock jumps back.
    return list(heapq.merge(*rows_of_ranks, key=lambda row: (row.generation, row.at)))
