"""Streams a job's logs as text or server-sent events, once or until the job has ended.

- Each rank's output is sent once and in order, as a terminal would show it. Invalid UTF-8 becomes
  U+FFFD.
- Within a generation, the lines of the ranks are merged by time. Lines that are stored later follow
  as they come.
- Memory per stream does not grow with the logs. Threads read the logs, so a long log does not delay
  other responses.
- An event's id is a cursor, with which the client can continue after a disconnect.
"""

from __future__ import annotations

import asyncio
import heapq
import re
import time
from collections.abc import AsyncGenerator, Callable, Generator, Iterator
from dataclasses import dataclass, field
from itertools import accumulate
from operator import itemgetter

from api.http import threads
from api.http.streaming import ALIVE_S, WAITING, format_sse_event
from api.http.timestamps import format_log_time
from api.rest.serializers.jobs import describe_protection
from keepstep.common.formatting.log_lines import NO_TIME, label_line
from orchestrator.adapters.storage.logs import (
    LONGEST_LINE,
    LogChunk,
    LogFile,
    LogPosition,
    LogStore,
    count_overwritten_bytes,
    find_tail,
    read_line_times,
    read_log,
    split_lines,
)
from orchestrator.core.model.entities import Job
from workers.logs.progress_bars import render_line

POLL_S = 0.2
JOB_INTERVAL_S = 1.0  # between database queries about the job
ROUND_BYTES = 1024**2  # what all ranks together read ahead, within the next limits per rank
# A block must be able to hold a whole line.
SMALLEST_BLOCK = 16 * 1024
LARGEST_BLOCK = 4 * LONGEST_LINE
SEND_BYTES = 256 * 1024  # lines are joined to about this size, because every send is expensive
TAIL_BYTES = 4 * 1024**2  # per rank
TAIL_GENERATIONS = 100  # how many generations a tail may span
SKIPPED = "[keepstep] older output of this rank was deleted to free disk space\n"
PLACE = r"\d{1,6}=[A-Za-z0-9]{1,32}\.\d{1,18}"
CURSOR = re.compile(rf"a(\d{{1,9}})\.g(\d{{1,9}}):((?:{PLACE}(?:,{PLACE})*)?)")


@dataclass(frozen=True)
class LogSelection:
    """What the client requested. ``tail``: last lines per rank; None: everything."""

    rank: int | None = None
    generation: int | None = None
    tail: int | None = None
    follow: bool = False


@dataclass
class LogStreamCursor:
    """A stream's position: a generation, and a position in the log of each of its ranks."""

    attempt: int
    generation: int
    positions: dict[int, LogPosition] = field(default_factory=dict)

    def __str__(self) -> str:
        places = ",".join(
            f"{rank}={position.ident}.{position.offset}"
            for rank, position in self.positions.items()
        )
        return f"a{self.attempt}.g{self.generation}:{places}"


def parse_cursor(text: str) -> LogStreamCursor:
    """Parse what ``str(cursor)`` returned. Raises ValueError."""
    match = CURSOR.fullmatch(text)
    if match is None:
        raise ValueError(
            "is not a valid event id of this log; "
            "leave out Last-Event-ID to start from the beginning"
        )
    places = (re.split("[=.]", place) for place in match[3].split(",") if place)
    return LogStreamCursor(
        int(match[1]),
        int(match[2]),
        {int(rank): LogPosition(ident, int(offset)) for rank, ident, offset in places},
    )


class PlainTextFormat:
    """Plain text.

    Each line may begin with its time (``timed``) and its rank (``prefixed``); then parts of long
    lines become lines.
    ``marked``: a line marks restarts.
    """

    def __init__(self, timed: bool, prefixed: bool, marked: bool) -> None:
        self._timed = timed
        self._prefixed = prefixed
        self._marked = marked
        self._generation: int | None = None
        self._line_ended = True

    def line(self, rank: int, at: int, text: str, cursor: LogStreamCursor) -> str:
        mark = ""
        if self._marked and self._generation not in (None, cursor.generation):
            mark = (
                f"{'' if self._line_ended else chr(10)}[keepstep] ranks were restarted: "
                f"generation {cursor.generation}\n"
            )
        text = label_line(
            text,
            rank if self._prefixed else None,
            (format_log_time(at) or NO_TIME) if self._timed else None,
        )
        self._generation, self._line_ended = cursor.generation, text.endswith("\n")
        return mark + text


def _log_event(rank: int, at: int, text: str, cursor: LogStreamCursor) -> str:
    return format_sse_event(
        "log",
        {
            "attempt": cursor.attempt,
            "generation": cursor.generation,
            "rank": rank,
            "at": format_log_time(at),
            "text": text,
        },
        cursor,
    )


async def stream_logs(
    logs: LogStore,
    wanted: LogSelection,
    job: Job,
    ask: Callable[[], Job],
    since: LogStreamCursor | None,
    plain: PlainTextFormat | None,
) -> AsyncGenerator[bytes]:
    """Yield the output that is ``wanted``, from the newest attempt or from the requested
    generation.

    With ``follow``, this ends when the job is final or the requested generation is over. ``ask``
    returns the current job. Without ``plain``, it yields events: ``log`` for each line, ``job`` at
    the start and for changes of the job, and finally ``end``.
    """

    def about(kind: str) -> bytes:
        data = {
            "id": job.id,
            "state": job.state,
            "reason": job.reason,
            "message": job.message,
            "generation": job.generation,
        }
        data["message_source"] = job.message_source
        return b"" if plain else format_sse_event(kind, data | describe_protection(job)).encode()

    attempt = job.attempt
    asked_at = time.monotonic()
    settled = False
    sent_at = time.monotonic()
    pool = threads.get_logs_pool(job.spec.checkpoint.storage)
    starts = (
        {}
        if since
        else await pool.ask(
            _find_start_cursors, logs, wanted, attempt, wanted.tail, job.spec.resources.world_size
        )
    )
    cursor = since or next(iter(starts.values()), None)
    yield about("job")
    while True:
        if wanted.follow and not job.state.final and time.monotonic() - asked_at >= JOB_INTERVAL_S:
            before = job
            job = await threads.STREAMS.run(ask)
            asked_at = time.monotonic()
            if _visible_job_state(job) != _visible_job_state(before):
                yield about("job")
        final = job.state.final or not wanted.follow
        cursor = cursor or next(
            iter((await pool.ask(_find_start_cursors, logs, wanted, attempt, None, 0)).values()),
            None,
        )
        ahead = await pool.ask(_list_later_generations, logs, cursor)
        # A generation that has just ended may still write output, so read it once more.
        flush = final or settled or len(ahead) > 1
        sent = False
        if cursor is not None:
            async for data in pool.each(_read_new_output(logs, wanted.rank, cursor, flush, plain)):
                sent = True
                yield data
        if sent:
            sent_at = time.monotonic()
            continue
        if flush and ahead and wanted.generation is None:
            cursor = starts.get(ahead[0]) or LogStreamCursor(*ahead[0])
            settled = False
        elif final or (flush and ahead):
            yield about("end")
            return
        else:
            await asyncio.sleep(POLL_S)
            settled = bool(ahead)
            if time.monotonic() - sent_at >= ALIVE_S:
                sent_at = time.monotonic()
                yield b"" if plain else WAITING.encode()


def _visible_job_state(job: Job) -> tuple[object, ...]:
    return job.state, job.reason, job.attempt, job.generation, job.protection.report


async def prefetch_first_chunk(source: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
    """Fetch the first item now, because errors cannot change the status once the response has
    started.
    """
    first = await anext(source)

    async def all_of_it() -> AsyncGenerator[bytes]:
        yield first
        async for rest in source:
            yield rest

    return all_of_it()


def _find_start_cursors(
    logs: LogStore, wanted: LogSelection, attempt: int, last: int | None, world_size: int
) -> dict[tuple[int, int], LogStreamCursor]:
    """Return where to start in each (attempt, generation), oldest first.

    Empty if there are no logs yet. For the ``last`` lines of each rank, it includes as many earlier
    generations as it needs.
    """
    found = logs.generations()
    if wanted.generation is not None:
        found = [pair for pair in found if pair[1] == wanted.generation]
    elif last is None:
        found = [pair for pair in found if pair[0] >= attempt] or [
            pair for pair in found if pair[0] == found[-1][0]
        ]
    if last is None or not found:
        return {pair: LogStreamCursor(*pair) for pair in found[:1]}
    starts: dict[tuple[int, int], LogStreamCursor] = {}
    missing = dict.fromkeys(range(world_size) if wanted.rank is None else [wanted.rank], last)
    for pair in reversed(found[-TAIL_GENERATIONS:]):
        cursor = starts[pair] = LogStreamCursor(*pair)
        for rank, parts in logs.ranks(*pair, wanted.rank).items():
            position, lines = find_tail(parts, missing.get(rank, 0), TAIL_BYTES)
            if position is not None:
                cursor.positions[rank] = position
            missing[rank] = missing.get(rank, 0) - lines
        if not any(missing.values()):
            break
    return dict(reversed(starts.items()))


def _list_later_generations(
    logs: LogStore, cursor: LogStreamCursor | None
) -> list[tuple[int, int]]:
    return (
        []
        if cursor is None
        else [pair for pair in logs.generations() if pair > (cursor.attempt, cursor.generation)]
    )


def _read_new_output(
    logs: LogStore,
    only: int | None,
    cursor: LogStreamCursor,
    flush: bool,
    plain: PlainTextFormat | None,
) -> Generator[bytes]:
    """Yield the output that is stored now, merged by time, and move the cursor.

    Yields something whenever the cursor moves.
    """
    ranks = logs.ranks(cursor.attempt, cursor.generation, only)
    block = min(max(SMALLEST_BLOCK, ROUND_BYTES // max(1, len(ranks))), LARGEST_BLOCK)
    sources = [
        _read_rank_lines(logs, rank, parts, cursor, flush, block) for rank, parts in ranks.items()
    ]
    form = plain.line if plain else _log_event
    waiting = []
    size = 0
    for at, rank, text, chunk, end in heapq.merge(*sources, key=itemgetter(0)):
        if not plain:  # only events need a position for every line, which is expensive
            cursor.positions[rank] = chunk.position(end)
        waiting.append(form(rank, at, text, cursor) if text else "")
        size += len(waiting[-1]) or block  # skipping a long progress bar takes time too
        if size >= SEND_BYTES:
            yield "".join(waiting).encode()
            waiting = []
            size = 0
    if waiting:
        yield "".join(waiting).encode()


def _read_rank_lines(
    logs: LogStore,
    rank: int,
    parts: list[LogFile],
    cursor: LogStreamCursor,
    flush: bool,
    block: int,
) -> Iterator[tuple[int, int, str, LogChunk, int]]:
    """Yield a rank's new lines as (time, rank, text, chunk, the line's end in the chunk).

    Moves the cursor after each chunk.
    """
    limit = block
    while parts:
        chunk = read_log(parts, cursor.positions.get(rank), limit)
        ends, texts = _split_lines(chunk, flush)
        if ends:
            finished = read_line_times(parts, [chunk.start + end for end in ends])
            if chunk.skipped:
                yield finished[0], rank, SKIPPED, chunk, 0
            for at, text, end in zip(finished, texts, ends, strict=True):
                yield at, rank, text, chunk, end
            cursor.positions[rank] = chunk.position(ends[-1])
        if chunk.at_end:
            return
        if len(chunk.data) < limit:  # rotation has renamed the parts
            listed = parts
            parts = logs.ranks(cursor.attempt, cursor.generation, rank).get(rank, [])
            if [part.file for part in parts] == [part.file for part in listed]:
                return
        # The line is longer than the block.
        limit = block if ends else min(2 * limit, LARGEST_BLOCK)


def _split_lines(chunk: LogChunk, flush: bool) -> tuple[list[int], list[str]]:
    """Return where each line of a chunk ends, and its text.

    A progress bar's state ends with a carriage return.
    """
    lines = split_lines(chunk.data, flush and chunk.at_end)
    ends = [*accumulate(map(len, lines))]
    texts = [render_line(line.decode("utf-8", "replace")) for line in lines]
    start = ends[-1] if ends else 0
    if (chunk.at_end or not ends) and (
        covered := count_overwritten_bytes(chunk.data[start:])
    ):  # an unfinished bar: show only its latest state
        ends.append(start + covered)
        texts.append(
            render_line(chunk.data[start : start + covered].decode("utf-8", "replace")) + "\r"
            if chunk.at_end
            else ""
        )
    return ends, texts
