"""Streams a job's logs as text or server-sent events, once or until the job has ended.

An attempt is one placement of the job on nodes, and a generation is one start of all its ranks.
Each rank has a log per generation, which rotates through several files (its parts). A cursor says
how far a stream has got: a generation, and a position in the log of each of its ranks.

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
from operator import attrgetter
from typing import NamedTuple

from fastapi.concurrency import run_in_threadpool

from api.http import threads
from api.http.streaming import ALIVE_S, KEEPALIVE_COMMENT, format_sse_event
from api.http.timestamps import format_log_time
from api.rest.serializers.jobs import describe_protection
from keepstep.common.formatting.log_lines import NO_TIME, label_line
from orchestrator.jobs.model.entities import Job
from orchestrator.storage.logs import (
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
SKIPPED_NOTE = "[keepstep] older output of this rank was deleted to free disk space\n"
RANK_POSITION = r"\d{1,6}=[A-Za-z0-9]{1,32}\.\d{1,18}"
CURSOR = re.compile(rf"a(\d{{1,9}})\.g(\d{{1,9}}):((?:{RANK_POSITION}(?:,{RANK_POSITION})*)?)")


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
    attempt, generation, rank_positions = match.groups()
    positions = {}
    for rank_position in filter(None, rank_positions.split(",")):
        rank, ident, offset = re.split("[=.]", rank_position)  # its form is RANK=IDENT.OFFSET
        positions[int(rank)] = LogPosition(ident, int(offset))
    return LogStreamCursor(int(attempt), int(generation), positions)


class LogLine(NamedTuple):
    """A line of a rank's log, which ends after ``end`` bytes of ``chunk``.

    ``at``: Unix nanoseconds; 0 if unknown. An empty ``text`` is a skipped piece of a progress bar.
    """

    at: int
    rank: int
    text: str
    chunk: LogChunk
    end: int


class PlainTextFormat:
    """Formats a stream as plain text, which has only the lines.

    ``timed``: each line begins with its time. ``prefixed``: each line begins with its rank. With
    either, the parts of a long line become lines of their own. ``marked``: a line announces each
    restart.
    """

    keepalive = b""

    def __init__(self, timed: bool, prefixed: bool, marked: bool) -> None:
        self._timed = timed
        self._prefixed = prefixed
        self._marked = marked
        self._generation: int | None = None
        self._at_line_start = True

    def format_line(self, line: LogLine, cursor: LogStreamCursor) -> str:
        restart_note = ""
        is_new_generation = self._generation not in (None, cursor.generation)
        if self._marked and is_new_generation:
            restart_note = f"[keepstep] ranks were restarted: generation {cursor.generation}\n"
            if not self._at_line_start:
                restart_note = "\n" + restart_note
        shown_rank = line.rank if self._prefixed else None
        shown_time = (format_log_time(line.at) or NO_TIME) if self._timed else None
        text = label_line(line.text, shown_rank, shown_time)
        self._generation = cursor.generation
        self._at_line_start = text.endswith("\n")
        return restart_note + text

    def format_job(self, kind: str, job: Job) -> bytes:
        return b""


class EventFormat:
    """Formats a stream as events: ``log`` for each line, and ``job`` or ``end`` for the job."""

    keepalive = KEEPALIVE_COMMENT.encode()

    def format_line(self, line: LogLine, cursor: LogStreamCursor) -> str:
        """Move the cursor behind the line, and return an event with that cursor as its id."""
        # Positions are expensive, so the reader itself moves the cursor only after each chunk.
        cursor.positions[line.rank] = line.chunk.position(line.end)
        data = {
            "attempt": cursor.attempt,
            "generation": cursor.generation,
            "rank": line.rank,
            "at": format_log_time(line.at),
            "text": line.text,
        }
        return format_sse_event("log", data, cursor)

    def format_job(self, kind: str, job: Job) -> bytes:
        data = {
            "id": job.id,
            "state": job.state,
            "reason": job.reason,
            "message": job.message,
            "generation": job.generation,
            "message_source": job.message_source,
        }
        return format_sse_event(kind, data | describe_protection(job)).encode()


LogFormat = PlainTextFormat | EventFormat


async def stream_logs(
    logs: LogStore,
    selection: LogSelection,
    job: Job,
    reload_job: Callable[[], Job],
    since: LogStreamCursor | None,
    log_format: LogFormat,
) -> AsyncGenerator[bytes]:
    """Yield the ``selection`` output of the newest attempt, or of the requested generation.

    With ``follow``, this ends when the job is final or the requested generation is over.
    ``since``: where an earlier stream broke off. The job's state comes at the start, at each
    change, and at the end.
    """
    attempt = job.attempt
    reloaded_at = time.monotonic()
    sent_at = time.monotonic()
    # When the next generation has begun, output of the current one may still arrive. So we wait one
    # more poll before we move on.
    has_waited_for_late_output = False
    lane = threads.storage_lane(job.spec.checkpoint.storage)
    # Where to start in each generation. There are several only if a ``tail`` reaches back across
    # restarts.
    start_cursors = {}
    if not since:
        start_cursors = await lane.run_with_timeout(
            _find_start_cursors,
            logs,
            selection,
            attempt,
            selection.tail,
            job.spec.resources.world_size,
        )
    cursor = since or _oldest_cursor(start_cursors)
    yield log_format.format_job("job", job)
    # Each pass sends the new output of the cursor's generation. If there is none, it moves on to
    # the next generation, ends the stream, or waits.
    while True:
        expects_more = selection.follow and not job.state.final
        if expects_more and time.monotonic() - reloaded_at >= JOB_INTERVAL_S:
            previous_job = job
            job = await run_in_threadpool(reload_job)
            reloaded_at = time.monotonic()
            expects_more = not job.state.final
            if _visible_job_state(job) != _visible_job_state(previous_job):
                yield log_format.format_job("job", job)
        # The job had no logs so far. Whatever has appeared since is new, so start at its beginning.
        # Without a tail, ``world_size`` is not used.
        if cursor is None:
            cursor = _oldest_cursor(
                await lane.run_with_timeout(
                    _find_start_cursors, logs, selection, attempt, tail=None, world_size=0
                )
            )
        later_generations = await lane.run_with_timeout(_list_later_generations, logs, cursor)
        # Send unfinished lines too if nothing more can come in this generation: the stream is about
        # to end, we have already waited for late output, or two later generations have begun.
        flush = not expects_more or has_waited_for_late_output or len(later_generations) > 1
        has_sent = False
        if cursor is not None:
            lines = _read_new_lines(logs, selection.rank, cursor, flush)
            async for data in lane.iterate(_format_in_batches(lines, cursor, log_format)):
                has_sent = True
                yield data
        if has_sent:
            sent_at = time.monotonic()
            continue
        generation_is_over = flush and bool(later_generations)
        if generation_is_over and selection.generation is None:
            next_generation = later_generations[0]
            cursor = start_cursors.get(next_generation) or LogStreamCursor(*next_generation)
            has_waited_for_late_output = False
        elif generation_is_over or not expects_more:
            yield log_format.format_job("end", job)
            return
        else:
            await asyncio.sleep(POLL_S)
            has_waited_for_late_output = bool(later_generations)
            if time.monotonic() - sent_at >= ALIVE_S:
                sent_at = time.monotonic()
                yield log_format.keepalive


def _oldest_cursor(cursors: dict[tuple[int, int], LogStreamCursor]) -> LogStreamCursor | None:
    return next(iter(cursors.values()), None)


def _visible_job_state(job: Job) -> tuple[object, ...]:
    """Return the fields of the job whose change is worth a new ``job`` event."""
    return job.state, job.reason, job.attempt, job.generation, job.protection.report


async def prefetch_first_chunk(source: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
    """Fetch the first item now, because errors cannot change the status once the response has
    started.
    """
    first = await anext(source)

    async def all_chunks() -> AsyncGenerator[bytes]:
        yield first
        async for chunk in source:
            yield chunk

    return all_chunks()


def _find_start_cursors(
    logs: LogStore, selection: LogSelection, attempt: int, tail: int | None, world_size: int
) -> dict[tuple[int, int], LogStreamCursor]:
    """Return where a stream starts, by (attempt, generation), oldest first.

    The result is empty if there are no logs yet. ``tail``: start at the last so many lines of each
    rank, which may span several generations.
    """
    generations = logs.generations()  # each is (attempt, generation), oldest first
    if selection.generation is not None:
        generations = [
            (number, generation)
            for number, generation in generations
            if generation == selection.generation
        ]
    elif tail is None and generations:
        # If ``attempt`` has no logs yet, show the newest attempt that has some.
        newest_logged_attempt, _ = generations[-1]
        first_attempt = min(attempt, newest_logged_attempt)
        generations = [
            (number, generation) for number, generation in generations if number >= first_attempt
        ]
    if not generations:
        return {}
    if tail is None:
        return {generations[0]: LogStreamCursor(*generations[0])}
    # For a tail, go back from the newest generation until each rank has enough lines.
    ranks = range(world_size) if selection.rank is None else [selection.rank]
    missing_lines = dict.fromkeys(ranks, tail)
    cursors: dict[tuple[int, int], LogStreamCursor] = {}
    for key in reversed(generations[-TAIL_GENERATIONS:]):
        cursor = LogStreamCursor(*key)
        cursors[key] = cursor
        for rank, log_files in logs.ranks(*key, selection.rank).items():
            position, found_lines = find_tail(log_files, missing_lines.get(rank, 0), TAIL_BYTES)
            if position is not None:
                cursor.positions[rank] = position
            missing_lines[rank] = missing_lines.get(rank, 0) - found_lines
        if not any(missing_lines.values()):
            break
    return dict(reversed(cursors.items()))


def _list_later_generations(
    logs: LogStore, cursor: LogStreamCursor | None
) -> list[tuple[int, int]]:
    """Return each (attempt, generation) after the cursor's that has logs, oldest first."""
    if cursor is None:
        return []
    return [pair for pair in logs.generations() if pair > (cursor.attempt, cursor.generation)]


def _format_in_batches(
    lines: Iterator[LogLine], cursor: LogStreamCursor, log_format: LogFormat
) -> Generator[bytes]:
    """Yield the lines in batches of about SEND_BYTES. A batch of skipped lines is b""."""
    batch = []
    batch_size = 0
    for line in lines:
        formatted = log_format.format_line(line, cursor) if line.text else ""
        batch.append(formatted)
        # Count skipped bytes too, so that we also yield now and then while we only skip.
        batch_size += len(formatted) or len(line.chunk.data)
        if batch_size >= SEND_BYTES:
            yield "".join(batch).encode()
            batch = []
            batch_size = 0
    if batch:
        yield "".join(batch).encode()


def _read_new_lines(
    logs: LogStore, only_rank: int | None, cursor: LogStreamCursor, flush: bool
) -> Iterator[LogLine]:
    """Yield the lines that are stored now, merged by time, and move the cursor.

    ``flush``: include a last line that is not finished.
    """
    ranks = logs.ranks(cursor.attempt, cursor.generation, only_rank)
    # The merge holds one block of each rank in memory, so the ranks share a budget.
    share_bytes = ROUND_BYTES // max(1, len(ranks))
    block_bytes = min(max(SMALLEST_BLOCK, share_bytes), LARGEST_BLOCK)
    lines_of_ranks = [
        _read_rank_lines(logs, rank, log_files, cursor, flush, block_bytes)
        for rank, log_files in ranks.items()
    ]
    yield from heapq.merge(*lines_of_ranks, key=attrgetter("at"))


def _read_rank_lines(
    logs: LogStore,
    rank: int,
    log_files: list[LogFile],
    cursor: LogStreamCursor,
    flush: bool,
    block_bytes: int,
) -> Iterator[LogLine]:
    """Yield a rank's new lines.

    ``log_files``: the files of the rank's log, which rotates. The cursor moves after each chunk.
    """
    read_bytes = block_bytes
    while log_files:
        chunk = read_log(log_files, cursor.positions.get(rank), read_bytes)
        line_ends, texts = _split_lines(chunk, flush)
        if line_ends:
            line_times = read_line_times(log_files, [chunk.start + end for end in line_ends])
            # Rotation has deleted the output between the cursor and this chunk.
            if chunk.skipped:
                yield LogLine(line_times[0], rank, SKIPPED_NOTE, chunk, 0)
            for at, text, end in zip(line_times, texts, line_ends, strict=True):
                yield LogLine(at, rank, text, chunk, end)
            cursor.positions[rank] = chunk.position(line_ends[-1])
        if chunk.at_end:
            return
        # After a short read before the end, rotation may have renamed the parts, so list them
        # again. If the list is the same, reading again would not help, so stop for now.
        if len(chunk.data) < read_bytes:
            previous_files = log_files
            log_files = logs.ranks(cursor.attempt, cursor.generation, rank).get(rank, [])
            if [log_file.file for log_file in log_files] == [
                log_file.file for log_file in previous_files
            ]:
                return
        # If the chunk had no whole line, that line is longer than the read, so read more.
        read_bytes = block_bytes if line_ends else min(2 * read_bytes, LARGEST_BLOCK)


def _split_lines(chunk: LogChunk, flush: bool) -> tuple[list[int], list[str]]:
    """Return where each line of a chunk ends, and its text as a terminal would show it.

    An unfinished progress bar counts as a line too, which ends with a carriage return. ``flush``:
    also return a last line of the log that has no newline.
    """
    lines = split_lines(chunk.data, flush and chunk.at_end)
    ends = [*accumulate(map(len, lines))]
    texts = [render_line(line.decode("utf-8", "replace")) for line in lines]
    if lines and not chunk.at_end:  # the next chunk starts with what is left of this one
        return ends, texts
    # What is left has no newline. If it is a progress bar, take it up to its last carriage return.
    bar_start = ends[-1] if ends else 0
    bar_bytes = count_overwritten_bytes(chunk.data[bar_start:])
    if bar_bytes:
        bar_end = bar_start + bar_bytes
        ends.append(bar_end)
        if chunk.at_end:
            bar = chunk.data[bar_start:bar_end].decode("utf-8", "replace")
            texts.append(render_line(bar) + "\r")
        else:  # a later chunk has a newer state of the bar, so skip this one
            texts.append("")
    return ends, texts
