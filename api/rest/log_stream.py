"""Streams a job's logs as text or server-sent events, once or until the job has ended.

Each rank has a log per generation, which rotates through several files (its parts). A cursor says
how far a stream has got.

KeepStep's own lines are called notes. They say why the job waits, fails, recovers, moves and ends.
A note is one of the job's events. Notes keep the order of their ids, so a cursor needs only one id.

- Each rank's output is sent once and in order, as a terminal would show it. Invalid UTF-8 becomes
  U+FFFD.
- Within a generation, the lines of the ranks are merged by time. Lines that are stored later follow
  as they come. KeepStep's notes stand between them.
- After a failure, the merged log has only the blamed rank's last error. One note stands for those
  of the others. So a follower gets such an error only when the blame is clear.
- Memory per stream does not grow with the logs. Threads read the logs, so a long log does not delay
  other responses.
- An event's id is a cursor, with which the client can continue after a disconnect.
"""

import asyncio
import heapq
import math
import re
import time
from bisect import bisect_right
from collections import deque
from collections.abc import AsyncGenerator, Collection, Generator, Iterator
from dataclasses import dataclass, field, replace
from itertools import accumulate, chain
from operator import attrgetter
from typing import NamedTuple

from fastapi.concurrency import run_in_threadpool

from api.http import threads
from api.http.formats import format_log_time, format_utc
from api.http.threads import ALIVE_S, KEEPALIVE_COMMENT, format_sse_event
from api.rest.serializers import describe_protection
from keepstep.common.formatting import NO_TIME, label_line, label_note
from keepstep.common.validation import escape_character, is_hidden
from keepstep.protocol.reasons import CONTROL, EventReason
from orchestrator.jobs.model.entities import Job, JobEvent
from orchestrator.storage.logs import (
    LONGEST_LINE,
    LogChunk,
    LogFile,
    LogPosition,
    LogStore,
    count_overwritten_bytes,
    find_end,
    find_last_error,
    find_tail,
    read_line_times,
    read_log,
    split_lines,
)
from orchestrator.use_cases import UseCases
from workers.logs.parsing import render_line

LAST = 10**18 - 1  # id and generation of the note about the job's end


class JobStory:
    """A job, and the notes that one stream has yet to send.

    ``generation``: only the notes of this one. ``failures``: the first of each generation, also if
    it was sent.
    """

    def __init__(self, use_cases: UseCases, job: Job, generation: int | None) -> None:
        self._use_cases = use_cases
        self._generation = generation
        self._newest_id = 0
        self.job = job
        self.unsent: deque[JobEvent] = deque()
        self.failures: dict[int | None, JobEvent] = {}

    def reload(self) -> None:
        """Read the job and its new notes. Don't call it again once the job has ended."""
        # Read the job first. Then we have all events that have led to its state.
        self.job = self._use_cases.jobs.job(self.job.id)
        notes = self._use_cases.queries.log_events(self.job.id, self._newest_id)
        for note in notes:
            self._newest_id = note.id or 0
            if note.reason == EventReason.FAILURE:
                self.failures.setdefault(note.generation, note)
        if self.job.state.final:
            notes.append(_describe_end(self.job))
        self.unsent += (note for note in notes if self._generation in (None, note.generation))

    def take_through(self, note_id: int | None) -> Iterator[JobEvent]:
        """Yield the unsent notes up to this one, and count them as sent."""
        while self.unsent and (self.unsent[0].id or 0) <= (note_id or 0):
            yield self.unsent.popleft()


def precedes(note: JobEvent, generation: int, at: float) -> bool:
    """Return whether a note belongs before a line that was printed ``at`` these Unix seconds.

    The nodes' clocks may differ, so they decide only within a generation. A failure ends its own.
    """
    if note.generation is None:
        return note.at <= at
    if note.generation == generation:
        return note.at <= at and note.reason != EventReason.FAILURE
    return note.generation < generation


def describe_victims(failure: JobEvent, ranks: Collection[int]) -> JobEvent:
    """Return the note that stands for the errors of the ranks that a failure has taken along."""
    first = min(ranks)
    others = f" and {len(ranks) - 1} more" if len(ranks) > 1 else ""
    message = (
        f"Rank {first}{others} stopped with an error after this failure, as is usual. To see it, "
        f"add `rank={first}` to the URL, or `--rank {first}` to `keepstep logs`."
    )
    return replace(failure, message=message, source=CONTROL)


def _describe_end(job: Job) -> JobEvent:
    message = f"{job.state}: {job.message or job.reason}"
    at = job.ended_at or job.created_at
    return JobEvent(job.id, at, job.reason, message, job.message_source, generation=LAST, id=LAST)


POLL_S = 0.2
JOB_INTERVAL_S = 1.0  # between database queries about the job
VERDICT_S = 20.0  # from a rank's error until the server knows whom to blame, at most
ROUND_BYTES = 1024**2  # what all ranks together read ahead, within the next limits per rank
# A block must be able to hold a whole line.
SMALLEST_BLOCK = 16 * 1024
LARGEST_BLOCK = 4 * LONGEST_LINE
SEND_BYTES = 256 * 1024  # lines are joined to about this size, because every send is expensive
TAIL_BYTES = 4 * 1024**2  # per rank
TAIL_GENERATIONS = 100  # how many generations a tail may span
SKIPPED_NOTE = "[keepstep] older output of this rank was deleted to free disk space\n"
RANK_POSITION = r"\d{1,6}=[A-Za-z0-9]{1,32}\.\d{1,18}"
CURSOR = re.compile(
    rf"a(\d{{1,9}})\.g(\d{{1,9}})\.e(\d{{1,18}}):((?:{RANK_POSITION}(?:,{RANK_POSITION})*)?)"
)


@dataclass(frozen=True)
class LogSelection:
    """What the client requested. ``tail``: last lines per rank; None: everything."""

    rank: int | None = None
    generation: int | None = None
    tail: int | None = None
    follow: bool = False


@dataclass
class LogStreamCursor:
    """A stream's position: a generation, a position in each rank's log, and the last note."""

    attempt: int
    generation: int
    positions: dict[int, LogPosition] = field(default_factory=dict)
    note_id: int = 0

    def __str__(self) -> str:
        places = ",".join(
            f"{rank}={position.ident}.{position.offset}"
            for rank, position in self.positions.items()
        )
        return f"a{self.attempt}.g{self.generation}.e{self.note_id}:{places}"


def parse_cursor(text: str) -> LogStreamCursor:
    """Parse what ``str(cursor)`` returned. Raises ValueError."""
    match = CURSOR.fullmatch(text)
    if match is None:
        raise ValueError(
            "is not a valid event id of this log; "
            "leave out Last-Event-ID to start from the beginning"
        )
    attempt, generation, note_id, rank_positions = match.groups()
    positions = {}
    for rank_position in filter(None, rank_positions.split(",")):
        rank, ident, offset = re.split("[=.]", rank_position)  # its form is RANK=IDENT.OFFSET
        positions[int(rank)] = LogPosition(ident, int(offset))
    return LogStreamCursor(int(attempt), int(generation), positions, int(note_id))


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
    either, the parts of a long line become lines of their own.
    """

    keepalive = b""

    def __init__(self, timed: bool, prefixed: bool) -> None:
        self._timed = timed
        self._prefixed = prefixed
        self._generation = 0
        self._at_line_start = True

    def format_line(self, line: LogLine, cursor: LogStreamCursor) -> str:
        shown_rank = line.rank if self._prefixed else None
        shown_time = (format_log_time(line.at) or NO_TIME) if self._timed else None
        text = label_line(line.text, shown_rank, shown_time)
        # The last line of a generation may be unfinished.
        is_cut_off = not self._at_line_start and cursor.generation != self._generation
        self._generation = cursor.generation
        self._at_line_start = text.endswith("\n")
        return "\n" + text if is_cut_off else text

    def format_note(self, note: JobEvent, cursor: LogStreamCursor) -> str:
        line_break = "" if self._at_line_start else "\n"
        self._at_line_start = True
        shown_time = format_utc(note.at) if self._timed else None
        return line_break + label_note(_format_note_text(note), shown_time)

    def format_job(self, kind: str, job: Job) -> bytes:
        return b""


class EventFormat:
    """Formats a stream as the events ``log`` and ``note``, and ``job`` or ``end`` for the job."""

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

    def format_note(self, note: JobEvent, cursor: LogStreamCursor) -> str:
        """Move the cursor behind the note, and return an event with that cursor as its id."""
        # The note about a failure's victims has that failure's id, and may come late.
        cursor.note_id = max(cursor.note_id, note.id or 0)
        data = {
            "at": format_utc(note.at),
            "reason": note.reason,
            "source": note.source,
            "text": _format_note_text(note),
        }
        return format_sse_event("note", data, cursor)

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


def _format_note_text(note: JobEvent) -> str:
    """Return one line without control characters, because the message may quote the job."""
    text = " ".join(note.message.split())
    return "".join(escape_character(each) if is_hidden(each) else each for each in text)


async def stream_logs(
    logs: LogStore,
    selection: LogSelection,
    story: JobStory,
    since: LogStreamCursor | None,
    log_format: LogFormat,
) -> AsyncGenerator[bytes]:
    """Yield the ``selection`` of a job's output, with KeepStep's notes.

    With ``follow``, this ends when the job is final or the requested generation is over.
    ``since``: where an earlier stream broke off. The job's state comes at the start, at each
    change, and at the end.
    """
    await run_in_threadpool(story.reload)
    reloaded_at = time.monotonic()
    sent_at = time.monotonic()
    lane = threads.storage_lane(story.job.spec.checkpoint.storage)
    # Where to start in each generation. There are several only if a ``tail`` reaches back across
    # restarts.
    start_cursors = {}
    if not since:
        start_cursors = await lane.run_with_timeout(_find_start_cursors, logs, selection, story.job)
    cursor = since or next(iter(start_cursors.values()))
    # For a tail, the notes count as one more rank.
    if not since and selection.tail is not None and len(story.unsent) > selection.tail:
        cursor.note_id = story.unsent[-selection.tail - 1].id or 0
    list(story.take_through(cursor.note_id))
    yield log_format.format_job("job", story.job)
    later: list[tuple[int, int]] = []  # the generations after the cursor's, as far as we know
    restart_seen_at: float | None = None  # since when we know of one
    # Each pass sends the new output of the cursor's generation. If there is none, it moves on to
    # the next generation, ends the stream, or waits.
    while True:
        interval_s = POLL_S if restart_seen_at else JOB_INTERVAL_S
        is_stale = time.monotonic() - reloaded_at >= interval_s
        if selection.follow and not story.job.state.final and is_stale:
            previous_job = story.job
            await run_in_threadpool(story.reload)
            reloaded_at = time.monotonic()
            if _visible_job_state(story.job) != _visible_job_state(previous_job):
                yield log_format.format_job("job", story.job)
        expects_more = selection.follow and not story.job.state.final
        later = later or await lane.run_with_timeout(_list_later_generations, logs, cursor)
        # Hold nothing back if nothing more can come in this generation.
        flush = not expects_more or _is_settled(later, story.job, restart_seen_at)
        lines = _read_generation(logs, selection.rank, story, cursor, flush)
        if not later or selection.generation is not None:  # else they precede a later line
            lines = chain(lines, story.take_through(LAST))
        has_sent = False
        async for data in lane.iterate(_format_in_batches(lines, cursor, log_format)):
            has_sent = True
            yield data
        if has_sent:
            sent_at = time.monotonic()
        elif flush and later and selection.generation is None:
            next_generation = later.pop(0)
            next_cursor = start_cursors.get(next_generation) or LogStreamCursor(*next_generation)
            cursor = replace(next_cursor, note_id=cursor.note_id)
            restart_seen_at = None
        elif flush:
            yield log_format.format_job("end", story.job)
            return
        else:
            if later and restart_seen_at is None:
                restart_seen_at = time.monotonic()
            await asyncio.sleep(POLL_S)
            if time.monotonic() - sent_at >= ALIVE_S:
                sent_at = time.monotonic()
                yield log_format.keepalive


def _is_settled(later: list[tuple[int, int]], job: Job, restart_seen_at: float | None) -> bool:
    """Return whether we have all output and all notes of the generation before ``later``.

    Output may still arrive for one poll after a restart. The server learns of the restart a little
    later, together with its cause.
    """
    if not later:
        return False
    _, next_generation = later[0]
    is_known = job.generation >= next_generation
    if restart_seen_at is None:  # after two restarts, the output is complete
        return is_known and len(later) > 1
    return is_known or time.monotonic() - restart_seen_at > VERDICT_S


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
    logs: LogStore, selection: LogSelection, job: Job
) -> dict[tuple[int, int], LogStreamCursor]:
    """Return where a stream starts, by (attempt, generation), oldest first.

    A tail may span several generations.
    """
    generations = logs.generations()  # each is (attempt, generation), oldest first
    if selection.generation is not None:
        generations = [pair for pair in generations if pair[1] == selection.generation]
        if selection.follow and not generations:  # its first output is still on the way
            generations = [(job.attempt, selection.generation)]
    generations = generations or [(0, 0)]  # attempts count from 1, so all logs come later
    if selection.tail is None:
        return {generations[0]: LogStreamCursor(*generations[0])}
    # For a tail, go back from the newest generation until each rank has enough lines.
    ranks = range(job.spec.resources.world_size) if selection.rank is None else [selection.rank]
    missing_lines = dict.fromkeys(ranks, selection.tail)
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


def _list_later_generations(logs: LogStore, cursor: LogStreamCursor) -> list[tuple[int, int]]:
    """Return each (attempt, generation) after the cursor's that has logs, oldest first."""
    return [pair for pair in logs.generations() if pair > (cursor.attempt, cursor.generation)]


def _format_in_batches(
    lines: Iterator[LogLine | JobEvent], cursor: LogStreamCursor, log_format: LogFormat
) -> Generator[bytes]:
    """Yield the lines in batches of about SEND_BYTES. A batch of skipped lines is b""."""
    batch = []
    batch_size = 0
    for line in lines:
        if isinstance(line, JobEvent):
            batch.append(log_format.format_note(line, cursor))
            continue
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


def _read_generation(
    logs: LogStore, only_rank: int | None, story: JobStory, cursor: LogStreamCursor, flush: bool
) -> Iterator[LogLine | JobEvent]:
    """Yield the lines that are stored now, merged by time and with notes. Move the cursor.

    ``flush``: include unfinished lines, and errors that have no verdict.
    """
    ranks = logs.ranks(cursor.attempt, cursor.generation, only_rank)
    failure = story.failures.get(cursor.generation)
    may_hide = len(ranks) > 1 and (failure is not None or not flush)
    hidden = _find_hidden_errors(ranks, cursor, failure) if may_hide else {}
    # The merge holds one block of each rank in memory, so the ranks share a budget.
    share_bytes = ROUND_BYTES // max(1, len(ranks))
    block_bytes = min(max(SMALLEST_BLOCK, share_bytes), LARGEST_BLOCK)
    lines_of_ranks = [
        _read_rank_lines(logs, rank, files, cursor, flush, block_bytes, hidden.get(rank, math.inf))
        for rank, files in ranks.items()
    ]
    for line in heapq.merge(*lines_of_ranks, key=attrgetter("at")):
        while story.unsent and precedes(story.unsent[0], cursor.generation, line.at / 1e9):
            yield story.unsent.popleft()
        yield line
    if failure is None:
        return
    yield from story.take_through(failure.id)
    if hidden:
        # The note takes the place of these errors, so it is not repeated after a disconnect.
        cursor.positions |= {rank: find_end(ranks[rank]) for rank in hidden}
        yield describe_victims(failure, hidden)


def _find_hidden_errors(
    ranks: dict[int, list[LogFile]], cursor: LogStreamCursor, failure: JobEvent | None
) -> dict[int, int]:
    """Return by rank where an unsent error begins that is a victim's, or may turn out to be."""
    failed_at = failure.at if failure else time.time()
    offsets = {}
    for rank, log_files in ranks.items():
        position = cursor.positions.get(rank)
        is_sent = position is not None and position.offset == log_files[-1].size
        is_blamed = failure is not None and failure.rank == rank
        error = None if is_sent or is_blamed else find_last_error(log_files)
        if error and abs(failed_at - error.at / 1e9) < VERDICT_S:
            offsets[rank] = error.offset
    return offsets


def _read_rank_lines(
    logs: LogStore,
    rank: int,
    log_files: list[LogFile],
    cursor: LogStreamCursor,
    flush: bool,
    block_bytes: int,
    until: float,
) -> Iterator[LogLine]:
    """Yield a rank's new lines, up to the offset ``until``.

    ``log_files``: the files of the rank's log, which rotates. The cursor moves after each chunk.
    """
    read_bytes = block_bytes
    while log_files:
        chunk = read_log(log_files, cursor.positions.get(rank), read_bytes)
        line_ends, texts = _split_lines(chunk, flush)
        line_ends = line_ends[: bisect_right(line_ends, until - chunk.start)]
        if line_ends:
            line_times = read_line_times(log_files, [chunk.start + end for end in line_ends])
            # Rotation has deleted the output between the cursor and this chunk.
            if chunk.skipped:
                yield LogLine(line_times[0], rank, SKIPPED_NOTE, chunk, 0)
            for at, text, end in zip(line_times, texts, line_ends, strict=False):
                yield LogLine(at, rank, text, chunk, end)
            cursor.positions[rank] = chunk.position(line_ends[-1])
        if chunk.at_end or chunk.start + len(chunk.data) >= until:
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
