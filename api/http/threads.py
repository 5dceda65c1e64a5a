"""Thread pools that keep requests of one kind from delaying the others.

Invariants: every caller gets an answer or an error in time; calls that hang block only their own
pool; a call that cannot start in time never runs; admins never wait for a thread that another user
holds.
Logs and metrics have one pool per storage, because jobs may choose their own storage.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar, copy_context
from functools import partial, wraps
from inspect import iscoroutinefunction
from typing import Any, ParamSpec, TypeVar
from weakref import WeakValueDictionary

from fastapi import Response
from fastapi.routing import APIRoute

from api.http.pagination import Page
from orchestrator.errors import Unavailable
from orchestrator.principal import Principal

PAGE = 50  # default length of a list
THREADS = 4  # per pool; more would compete with the event loop for the interpreter lock
ANSWER_S = 20.0  # for a list or part of a file; the client gives up after 30 s
P = ParamSpec("P")
T = TypeVar("T")
_FOR_ADMIN = ContextVar("for_admin", default=False)


@contextmanager
def use_threads_of(principal: Principal) -> Iterator[None]:
    """Let the block use the threads that each pool reserves for admins, if ``principal`` is one."""
    reset_token = _FOR_ADMIN.set(principal.is_admin)
    try:
        yield
    finally:
        _FOR_ADMIN.reset(reset_token)


class RequestPool:
    """A thread pool for one kind of work. It ends after its last reference and call are gone.

    ``what``: the component to name in errors, such as storage.
    """

    def __init__(self, name: str, count: int = THREADS, what: str = "storage") -> None:
        self._user_threads = ThreadPoolExecutor(count, f"keepstep-{name}")
        self._admin_threads = ThreadPoolExecutor(count, f"keepstep-{name}-admin")
        self._component = what

    @property
    def _pool(self) -> ThreadPoolExecutor:
        return self._admin_threads if _FOR_ADMIN.get() else self._user_threads

    async def run_with_timeout(self, call: Callable[P, T], *args: P.args, **options: P.kwargs) -> T:
        """Run ``call`` in a thread.

        Raises Unavailable if it fails with an OSError or takes longer than ``ANSWER_S``.
        """
        return await self.run_within(ANSWER_S, partial(call, *args, **options))

    async def run_within(self, limit_s: float, call: Callable[[], T]) -> T:
        """Run ``call`` in a thread, and wait at most ``limit_s`` seconds for its result.

        Raises Unavailable at the time limit, or if the call raises OSError or ImportError.
        """
        try:
            async with asyncio.timeout(limit_s):
                return await asyncio.get_running_loop().run_in_executor(
                    self._pool, copy_context().run, self._run, call
                )
        except (OSError, ImportError) as error:  # ImportError: the storage driver is not installed
            # The timeout raises TimeoutError, which is an OSError without a message.
            raise Unavailable(
                f"{self._component}: {str(error) or f'no answer within {limit_s:g} s'}"
            ) from error

    async def iterate(self, items: Generator[T]) -> AsyncGenerator[T]:
        """Yield ``items``, producing each in a thread.

        A slow consumer blocks no thread. Raises as ``run_with_timeout``.
        """
        exhausted = object()
        try:
            while (item := await self.run_with_timeout(next, items, exhausted)) is not exhausted:
                yield item  # type: ignore[misc]
        finally:
            # Closing runs the generator's cleanup, which may block, so that happens in a thread
            # too.
            self._pool.submit(_close, items)

    async def run(self, call: Callable[P, T], *args: P.args, **options: P.kwargs) -> T:
        """Run ``call`` in a thread without a time limit.

        Raises Unavailable if it cannot start within ``ANSWER_S``.
        """
        future = self._pool.submit(copy_context().run, self._run, partial(call, *args, **options))
        waiting = asyncio.wrap_future(future)
        try:
            # Unlike ``wait_for``, this cancels nothing at the timeout, so a call that has started
            # goes on.
            done, _ = await asyncio.wait([waiting], timeout=ANSWER_S)
            if not done and future.cancel():  # only a call that has not started can be cancelled
                raise Unavailable(
                    f"server: it was busy with other requests of this kind for {ANSWER_S:g} s"
                )
            return await waiting
        finally:
            # This also cancels ``future``. Otherwise asyncio would log an unretrieved error.
            waiting.cancel()

    def _run(self, call: Callable[[], T]) -> T:
        """Run ``call``.

        As a method, this keeps the pool alive while a call hangs. Otherwise the next request would
        create new threads.
        """
        return call()


class PooledRoute(APIRoute):
    """A route whose endpoint has its own threads, unless it is async.

    So requests only wait for others of the same kind.
    """

    def __init__(self, path: str, endpoint: Callable[..., Any], **options: Any) -> None:
        super().__init__(
            path, endpoint if iscoroutinefunction(endpoint) else _in_threads(endpoint), **options
        )


def _in_threads(endpoint: Callable[..., T]) -> Callable[..., Awaitable[T | Response]]:
    """Wrap a blocking endpoint as an async one that runs in its own thread pools.

    Requests for a long page of a list get a separate pool, so that they do not delay the others.
    """
    default_pool = RequestPool(endpoint.__name__)
    long_page_pool = RequestPool(f"{endpoint.__name__}-long", count=1)

    def call(**arguments: Any) -> T | Response:
        answer = endpoint(**arguments)
        # Serialize pages here, because FastAPI would do it in the event loop.
        if isinstance(answer, Page):
            return Response(answer.model_dump_json(by_alias=True), media_type="application/json")
        return answer

    @wraps(endpoint)
    async def run(**arguments: Any) -> T | Response:
        is_long_page = arguments.get("limit", 0) > PAGE  # such a page takes several times as long
        pool = long_page_pool if is_long_page else default_pool
        return await pool.run(call, **arguments)

    return run


def _close(items: Generator[object]) -> None:
    with suppress(ValueError):  # a thread still hangs in it, and will close it
        items.close()


# Parsing is pure computation, so a second thread would not help.
BODIES = RequestPool("bodies", 1, "server")
BUNDLES = RequestPool("bundles")
STREAMS = RequestPool("streams")  # for following logs and events
UPLOADS = RequestPool("uploads", 2)  # few, because checking a bundle keeps a core busy for seconds
DOWNLOADS = RequestPool("downloads")
_LOGS = WeakValueDictionary[str | None, RequestPool]()
_METRICS = WeakValueDictionary[str | None, RequestPool]()
# Formatting keeps a core busy: with 4 threads, other requests took twice as long, and logs arrived
# later too.
LOG_THREADS = 2


def get_metrics_pool(storage: str | None) -> RequestPool:
    """Return the pool for the metric history of jobs with this ``checkpoint.storage``."""
    return _METRICS.setdefault(storage, RequestPool("metric-history", 2))


def get_logs_pool(storage: str | None) -> RequestPool:
    """Return the pool for logs of jobs with this ``checkpoint.storage``."""
    return _LOGS.setdefault(storage, RequestPool("logs", LOG_THREADS))
