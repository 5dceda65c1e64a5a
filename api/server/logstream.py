"""Streams a job's logs as text or server-sent events, once or until the job has ended.

- Each rank's output is sent once and in order, as a terminal would show it. Invalid UTF-8 becomes U+FFFD.
- Memory per stream is limited. Threads read the logs, so a long log does not delay other responses.
- An event's id is a cursor, with which the client can continue after a disconnect.
"""

from __future__ import annotations

import asyncio
import json
import re
import time
from collections.abc import AsyncGenerator, Callable, Generator, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Protocol

from api.server import threads
from api.server.eventstream import ALIVE_S, WAITING
from keepstep.client.rank_lines import labelled
from orchestrator.adapters.storage.logs import LONGEST_LINE, LogStore, Part, Position, cut, overwritten
from orchestrator.core.model import Job
from workers.logs.progress_bars import folded

POLL_S = 0.2
JOB_INTERVAL_S = 1.0  # between database queries about the job
READ_BYTES = 256 * 1024  # per rank and round
SEND_BYTES = 256 * 1024  # lines are joined to about this size, because every send is expensive
TAIL_BYTES = 4 * 1024**2  # per rank
TAIL_GENERATIONS = 100  # how many generations a tail may span
SKIPPED = "[keepstep] older output of this rank was deleted to free disk space\n"
PLACE = r"\d{1,6}=[A-Za-z0-9]{1,32}\.\d{1,18}"
CURSOR = re.compile(rf"a(\d{{1,9}})\.g(\d{{1,9}}):((?:{PLACE}(?:,{PLACE})*)?)")


@dataclass(frozen=True)
class Wanted:
    """What the client requested. ``tail``: last lines per rank; None: everything."""

    rank: int | None = None
    generation: int | None = None
    tail: int | None = None
    follow: bool = False


@dataclass
class Cursor:
    """A stream's position: a generation, and a position in the log of each of its ranks."""

    attempt: int
    generation: int
    positions: dict[int, Position] = field(default_factory=dict)

    def __str__(self) -> str:
        places = ",".join(f"{rank}={position.ident}.{position.offset}" for rank, position in self.positions.items())
        return f"a{self.attempt}.g{self.generation}:{places}"


def parse_cursor(text: str) -> Cursor:
    """Parse what ``str(cursor)`` returned. Raises ValueError."""
    match = CURSOR.fullmatch(text)
    if match is None:
        raise ValueError("is not a valid event id of this log; leave out Last-Event-ID to start from the beginning")
    cursor = Cursor(int(match[1]), int(match[2]))
    for place in filter(None, match[3].split(",")):
        rank, _, rest = place.partition("=")
        ident, _, offset = rest.partition(".")
        cursor.positions[int(rank)] = Position(ident, int(offset))
    return cursor


class Form(Protocol):
    """The format of a stream. ``has_ids``: it needs a cursor for every line, which is expensive."""

    has_ids: bool

    def line(self, rank: int, text: str, cursor: Cursor) -> str:
        """Format a line or a part of a very long one. ``cursor``: the position after it.

        A progress bar's state ends with a carriage return, and the next text of that rank replaces it."""
        ...

    def job(self, job: Job) -> str:
        """Format the job, at the start and whenever its state, reason, attempt or generation changes."""
        ...

    def waiting(self) -> str:
        """Return what to send after ``ALIVE_S`` without output."""
        ...

    def end(self) -> str: ...


class Text:
    """Plain text. ``prefixed``: each line begins with its rank, and parts of long lines become lines. ``marked``: a line marks restarts."""

    has_ids = False

    def __init__(self, prefixed: bool, marked: bool) -> None:
        self._prefixed, self._marked = prefixed, marked
        self._generation: int | None = None
        self._line_ended = True

    def line(self, rank: int, text: str, cursor: Cursor) -> str:
        mark = ""
        if self._marked and self._generation not in (None, cursor.generation):
            mark = f"{'' if self._line_ended else chr(10)}[keepstep] ranks were restarted: generation {cursor.generation}\n"
        self._generation, self._line_ended = cursor.generation, self._prefixed or text.endswith("\n")
        return mark + (labelled(rank, text) if self._prefixed else text)

    def job(self, job: Job) -> str:
        return ""

    def waiting(self) -> str:
        return ""

    def end(self) -> str:
        return ""


class Events:
    """Server-sent events: ``log`` for each line, ``job`` for changes of the job, and finally ``end`` with its state."""

    has_ids = True

    def __init__(self) -> None:
        self._job = ""

    def line(self, rank: int, text: str, cursor: Cursor) -> str:
        line = {"attempt": cursor.attempt, "generation": cursor.generation, "rank": rank, "text": text}
        return f"event: log\nid: {cursor}\ndata: {json.dumps(line)}\n\n"

    def job(self, job: Job) -> str:
        data: dict[str, Any] = {
            "id": job.id,
            "state": job.state,
            "reason": job.reason,
            "message": job.message,
            "generation": job.generation,
        }
        self._job = json.dumps(data)
        return f"event: job\ndata: {self._job}\n\n"

    def waiting(self) -> str:
        return WAITING.decode()

    def end(self) -> str:
        return f"event: end\ndata: {self._job}\n\n"


async def stream(
    logs: LogStore, wanted: Wanted, job: Job, ask: Callable[[], Job], since: Cursor | None, form: Form
) -> AsyncGenerator[bytes]:
    """Yield the output that is ``wanted``, from the newest attempt or from the requested generation.

    With ``follow``, this ends when the job is final or the requested generation is over. ``ask`` returns the current job.
    """
    attempt, asked_at, settled = job.attempt, time.monotonic(), False
    sent_at = time.monotonic()
    pool = threads.logs(job.spec.checkpoint.storage)
    starts = {} if since else await pool.ask(_starts, logs, wanted, attempt, wanted.tail, job.spec.resources.world_size)
    cursor = since or next(iter(starts.values()), None)
    yield form.job(job).encode()
    while True:
        if wanted.follow and not job.state.final and time.monotonic() - asked_at >= JOB_INTERVAL_S:
            before, job, asked_at = job, await threads.STREAMS.run(ask), time.monotonic()
            if _shown(job) != _shown(before):
                yield form.job(job).encode()
        final = job.state.final or not wanted.follow
        cursor = cursor or next(iter((await pool.ask(_starts, logs, wanted, attempt, None, 0)).values()), None)
        ahead = await pool.ask(_ahead, logs, cursor)
        # A generation that has just ended may still write output, so read it once more.
        flush = final or settled or len(ahead) > 1
        sent = False
        if cursor is not None:
            async for data in pool.each(_news(logs, wanted.rank, cursor, flush, form)):
                sent = True
                yield data
        if sent:
            sent_at = time.monotonic()
            continue
        if flush and ahead and wanted.generation is None:
            cursor, settled = starts.get(ahead[0]) or Cursor(*ahead[0]), False
        elif final or (flush and ahead):
            yield form.end().encode()
            return
        else:
            await asyncio.sleep(POLL_S)
            settled = bool(ahead)
            if time.monotonic() - sent_at >= ALIVE_S:
                sent_at = time.monotonic()
                yield form.waiting().encode()


def _shown(job: Job) -> tuple[object, ...]:
    return job.state, job.reason, job.attempt, job.generation


async def begun(source: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
    """Fetch the first item now, because errors cannot change the status once the response has started."""
    first = await anext(source)

    async def all_of_it() -> AsyncGenerator[bytes]:
        yield first
        async for rest in source:
            yield rest

    return all_of_it()


def _starts(logs: LogStore, wanted: Wanted, attempt: int, tail: int | None, world_size: int) -> dict[tuple[int, int], Cursor]:
    """Return where to start in each (attempt, generation), oldest first. Empty if there are no logs yet.

    A tail includes as many earlier generations as it needs for its lines."""
    found = logs.generations()
    if wanted.generation is not None:
        found = [pair for pair in found if pair[1] == wanted.generation]
    elif tail is None:
        found = [pair for pair in found if pair[0] >= attempt] or [pair for pair in found if pair[0] == found[-1][0]]
    if tail is None or not found:
        return {pair: Cursor(*pair) for pair in found[:1]}
    starts: dict[tuple[int, int], Cursor] = {}
    missing = dict.fromkeys(range(world_size) if wanted.rank is None else [wanted.rank], tail)
    for pair in reversed(found[-TAIL_GENERATIONS:]):
        cursor = starts[pair] = Cursor(*pair)
        for rank, parts in _ranks(logs, wanted.rank, cursor).items():
            position, lines = logs.tail(parts, missing.get(rank, 0), TAIL_BYTES)
            if position is not None:
                cursor.positions[rank] = position
            missing[rank] = missing.get(rank, 0) - lines
        if not any(missing.values()):
            break
    return dict(reversed(starts.items()))


def _ahead(logs: LogStore, cursor: Cursor | None) -> list[tuple[int, int]]:
    return [] if cursor is None else [pair for pair in logs.generations() if pair > (cursor.attempt, cursor.generation)]


def _ranks(logs: LogStore, rank: int | None, cursor: Cursor) -> dict[int, list[Part]]:
    ranks = logs.ranks(cursor.attempt, cursor.generation)
    return ranks if rank is None else {found: parts for found, parts in ranks.items() if found == rank}


def _news(logs: LogStore, rank: int | None, cursor: Cursor, flush: bool, form: Form) -> Generator[bytes]:
    """Yield up to READ_BYTES of new output per rank, and move the cursor. Yields something whenever the cursor moves."""
    for number, parts in _ranks(logs, rank, cursor).items():
        yield from _joined(_lines(logs, number, parts, cursor, flush, form))


def _lines(logs: LogStore, rank: int, parts: list[Part], cursor: Cursor, flush: bool, form: Form) -> Iterator[str]:
    chunk = logs.read(parts, cursor.positions.get(rank), READ_BYTES)
    data = chunk.data
    lines = [(len(line), folded(line.decode("utf-8", "replace"))) for line in cut(data, flush and chunk.at_end)]
    rest = data[sum(length for length, _ in lines) :]
    if covered := overwritten(rest):  # an unfinished progress bar: show only its latest state
        lines.append((covered, "" if flush else folded(rest[:covered].decode("utf-8", "replace")) + "\r"))
    if chunk.skipped and lines:
        yield form.line(rank, SKIPPED, cursor)
    consumed = 0
    for length, text in lines:
        consumed += length
        if form.has_ids:
            cursor.positions[rank] = chunk.position(consumed)
        yield form.line(rank, text, cursor) if text else ""
    if lines:
        cursor.positions[rank] = chunk.position(consumed)


def _joined(texts: Iterable[str]) -> Iterator[bytes]:
    """Join texts to chunks of about SEND_BYTES."""
    waiting: list[str] = []
    size = 0
    for text in texts:
        waiting.append(text)
        size += len(text)
        if size >= SEND_BYTES:
            yield "".join(waiting).encode()
            waiting, size = [], 0
    if waiting:
        yield "".join(waiting).encode()


assert LONGEST_LINE < READ_BYTES  # a round must fit a whole line
