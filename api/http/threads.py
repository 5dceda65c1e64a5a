"""Keeps a storage or a node that hangs from stopping the rest of the API.

The server has two thread pools. FastAPI's own runs the routes that only compute and use the
database. Ours runs the calls that may hang, and divides its threads into lanes.

Clients can always detect an incomplete stream. Event streams finish with an ``end`` event, and
other responses break off.
"""

import asyncio
import json
import logging
import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, suppress
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial, wraps
from urllib.parse import quote
from weakref import WeakValueDictionary

from fastapi.responses import StreamingResponse
from starlette.types import Send

from orchestrator.errors import Unavailable

_log = logging.getLogger(__name__)

LANE_THREADS = 8
ANSWER_S = 20.0  # for a list or part of a file; the client gives up after 30 s
_POOL = ThreadPoolExecutor(32 * LANE_THREADS, "keepstep-slow")  # starts threads only on demand
_FREE_THREADS = WeakValueDictionary[str, asyncio.Semaphore]()  # of the lanes that are in use


@dataclass(frozen=True)
class Lane:
    """Runs calls that may hang, ``LANE_THREADS`` at a time, so that they block no other lane.

    Each method raises Unavailable at its time limit, and if the call raises OSError. That error
    names the ``component``.
    """

    name: str
    component: str = "storage"

    async def run_with_timeout[**P, T](
        self, call: Callable[P, T], *args: P.args, **options: P.kwargs
    ) -> T:
        """Wait at most ``ANSWER_S`` for the result of ``call``."""
        return await self.run_within(ANSWER_S, partial(call, *args, **options))

    async def run[**P, T](self, call: Callable[P, T], *args: P.args, **options: P.kwargs) -> T:
        """Wait at most ``ANSWER_S`` for a thread, and then for as long as ``call`` takes."""
        return await self.run_within(ANSWER_S, partial(call, *args, **options), only_start=True)

    async def run_within[T](
        self, limit_s: float, call: Callable[[], T], only_start: bool = False
    ) -> T:
        """Wait at most ``limit_s`` for the result. A call that is not started by then never is."""
        free_threads = _FREE_THREADS.setdefault(self.name, asyncio.Semaphore(LANE_THREADS))
        try:
            async with asyncio.timeout(limit_s) as deadline:
                await free_threads.acquire()
                result = asyncio.wrap_future(_POOL.submit(copy_context().run, call))
                # A call that hangs keeps its place in the lane, even after its caller has given up.
                result.add_done_callback(lambda _: free_threads.release())
                if only_start:
                    deadline.reschedule(None)
                return await asyncio.shield(result)
        except (OSError, ImportError) as error:  # ImportError: the storage driver is not installed
            # The timeout raises TimeoutError, which is an OSError without a message.
            problem = str(error) or f"no answer within {limit_s:g} s"
            raise Unavailable(f"{self.component}: {problem}") from error

    async def iterate[T](
        self, items: Generator[T], stall_s: float | None = None
    ) -> AsyncGenerator[T]:
        """Yield ``items``, each within ``stall_s`` or ``ANSWER_S``. Only that takes a thread."""
        exhausted = object()
        take = partial(next, items, exhausted)
        try:
            while (item := await self.run_within(stall_s or ANSWER_S, take)) is not exhausted:
                yield item
        finally:
            _POOL.submit(_close, items)  # the generator's cleanup may hang too


def _close(items: Generator[object]) -> None:
    with suppress(ValueError):  # a thread still hangs in it, and will close it
        items.close()


def in_own_lane[**P, T](endpoint: Callable[P, T]) -> Callable[P, Awaitable[T]]:
    """Decorate a blocking route that waits for a storage, a node or another server."""
    lane = Lane(f"{endpoint.__module__}.{endpoint.__name__}", "server")

    @wraps(endpoint)
    async def run(*args: P.args, **options: P.kwargs) -> T:
        return await lane.run(endpoint, *args, **options)

    return run


def storage_lane(storage: str | None) -> Lane:
    """Return the lane for the logs and metrics of jobs with this ``checkpoint.storage``."""
    return Lane(f"storage {storage}")


BUNDLES = Lane("bundles")
DOWNLOADS = Lane("downloads")


EVENT_STREAM_TYPE = "text/event-stream"
# After this much silence, send a comment so that proxies and clients keep the connection.
ALIVE_S = 15.0
KEEPALIVE_COMMENT = ": waiting\n\n"


class GuardedStreamResponse(StreamingResponse):
    """A response whose source may raise Unavailable or OSError at any time."""

    body_iterator: AsyncGenerator[bytes]

    async def stream_response(self, send: Send) -> None:
        try:
            # Close it at once if the client disconnects; the garbage collector may take minutes.
            async with aclosing(self.body_iterator):
                await super().stream_response(send)
        except (Unavailable, OSError) as error:
            # An event stream can finish normally, because it lacks its `end` event. Any other
            # response stays unfinished, so that the client sees it break off.
            if self.media_type == EVENT_STREAM_TYPE:
                await send({"type": "http.response.body", "body": b"", "more_body": False})
            else:
                _log.warning("a download or log was cut off: %s", error)


def format_sse_event(kind: str, data: object, ident: object = None) -> str:
    """Format a server-sent event, with ``ident`` as its id.

    json.dumps escapes characters that clients may take for line ends, such as U+2028.
    """
    id_line = "" if ident is None else f"id: {ident}\n"
    return f"event: {kind}\n{id_line}data: {json.dumps(data)}\n\n"


def sse_response(source: AsyncGenerator[bytes]) -> GuardedStreamResponse:
    """Return a response of server-sent events."""
    return GuardedStreamResponse(
        source, media_type=EVENT_STREAM_TYPE, headers={"Cache-Control": "no-store"}
    )


BINARY = "application/octet-stream"
TAR = "application/x-tar"


def download_response(
    name: str, size: int, chunks: Generator[bytes], media_type: str, stall_s: float | None = None
) -> GuardedStreamResponse:
    """Return a download of ``size`` bytes. Threads read the ``chunks``."""
    # Browsers read the exact name. curl reads only the one in plain ASCII (RFC 6266).
    plain = re.sub(r"[^\w .,=+@()-]", "_", name, flags=re.ASCII)
    disposition = f"attachment; filename=\"{plain}\"; filename*=UTF-8''{quote(name, safe='')}"
    headers = {"Content-Length": str(size), "Content-Disposition": disposition}
    return GuardedStreamResponse(DOWNLOADS.iterate(chunks, stall_s), 200, headers, media_type)
