"""Calls that may never return, because storage, Ray or a file system does not answer.

Each call runs in its own daemon thread. So a call that hangs blocks neither the event loop, nor
other calls, nor the exit of the process. We cannot stop such a thread. It counts toward the limit
of its ``BoundedExecutor`` until it returns, and it must do no harm if it finishes late.

Only ``api.http.threads`` has a pool of its own: a request that could not begin in time must never
run.
"""

import asyncio
import contextlib
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from concurrent import futures
from contextlib import contextmanager
from typing import Any


def start_thread[T](function: Callable[..., T], *args: Any) -> futures.Future[T]:
    """Run ``function(*args)`` in a daemon thread.

    A pool would keep the process from exiting until a long call has ended.
    """
    call = futures.Future[T]()
    call.set_running_or_notify_cancel()  # whoever stops waiting cannot cancel it

    def run() -> None:
        try:
            result = function(*args)
        except BaseException as error:
            call.set_exception(error)
        else:
            call.set_result(result)

    threading.Thread(target=run, name="keepstep-call", daemon=True).start()
    return call


def map_in_threads[Item, T](
    function: Callable[[Item], T], items: Iterable[Item], most: int
) -> list[T]:
    """Return the result for each item, with at most ``most`` calls at a time.

    It takes only one item ahead. An error stops it within ``most`` items, and is raised once the
    running calls have ended.
    """
    calls: list[futures.Future[T]] = []
    try:
        for item in items:
            if len(calls) >= most:
                calls[-most].result()
            calls.append(start_thread(function, item))
    finally:
        futures.wait(calls)
    return [call.result() for call in calls]


@contextmanager
def background_loop(
    name: str, loop: Callable[[], None], stop: Callable[[], None], wait_s: float
) -> Iterator[None]:
    """Run ``loop`` in a thread.

    When the context ends, call ``stop`` and wait up to ``wait_s`` for the loop to return.
    """
    thread = threading.Thread(target=loop, name=f"keepstep-{name}", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop()
        thread.join(wait_s)


async def run_in_thread[T](
    function: Callable[..., T], *args: Any, limit_s: float | None = None
) -> T:
    """Return ``function(*args)`` without blocking the loop.

    Raises what it raises, and TimeoutError after ``limit_s`` seconds.
    """
    return await asyncio.wait_for(asyncio.wrap_future(start_thread(function, *args)), limit_s)


class ProgressClock:
    """Measures the time since work last made progress. Any thread may call ``tick``."""

    def __init__(self) -> None:
        self._ticked_at = time.monotonic()

    def tick(self, _size_bytes: int = 0) -> None:
        self._ticked_at = time.monotonic()

    def idle_s(self) -> float:
        return time.monotonic() - self._ticked_at


async def wait_unless_stalled[T](
    work: Awaitable[T], idle_s: Callable[[], float], stall_s: float, problem: str
) -> T:
    """Return the result of ``work``, however long it takes.

    Once ``idle_s()`` has reached ``stall_s``, cancel it, and raise TimeoutError with ``problem``.
    """
    task = asyncio.ensure_future(work)
    left_s = stall_s
    try:
        while left_s > 0 and not task.done():
            await asyncio.wait([task], timeout=left_s)
            left_s = stall_s - idle_s()
        if not task.done():
            raise TimeoutError(problem)
        return task.result()
    finally:
        task.cancel()


class BoundedExecutor:
    """Runs calls in threads, at most ``most`` at a time, so that hung ones cannot pile up."""

    def __init__(self, most: int = 64) -> None:
        self._max_calls = most
        self._free_slots = threading.BoundedSemaphore(most)
        self._given_up: set[futures.Future[Any]] = set()

    def begin[T](
        self, function: Callable[..., T], *args: Any, wait_s: float = 0.0
    ) -> futures.Future[T]:
        """Start ``function(*args)``.

        Raises TimeoutError if no place gets free within ``wait_s`` seconds.
        """

        def run() -> T:
            try:
                return function(*args)
            finally:
                self._free_slots.release()

        if not self._free_slots.acquire(timeout=wait_s):
            raise TimeoutError(
                f"{self._max_calls} calls of this kind are already running, which is the limit"
            )
        try:
            return start_thread(run)
        except RuntimeError:  # the machine has no thread left
            self._free_slots.release()
            raise

    def wait[T](self, function: Callable[..., T], *args: Any, limit_s: float | None = None) -> T:
        """Return ``function(*args)``.

        Raises what it raises, and TimeoutError after ``limit_s`` seconds or if no place is free.
        """
        call = self.begin(function, *args)
        if not futures.wait([call], limit_s).done:
            raise TimeoutError(f"no answer within {limit_s:g} s")
        return call.result()

    async def make[T](self, function: Callable[..., T], *args: Any, limit_s: float) -> T:
        """Return ``function(*args)`` without blocking the event loop.

        Raises like ``wait``. A call that we stop waiting for counts as hanging until it returns.
        """
        call = self.begin(function, *args)
        try:
            return await asyncio.wait_for(asyncio.wrap_future(call), limit_s)
        except TimeoutError, asyncio.CancelledError:
            self._given_up = {*self._list_hanging_calls(), call}
            raise

    @property
    def has_hanging_calls(self) -> bool:
        """Whether a call that ``make`` gave up has not returned yet."""
        return bool(self._list_hanging_calls())

    async def wait_for_hanging_calls(self) -> None:
        """Wait until all calls that ``make`` gave up have returned."""
        while hanging := self._list_hanging_calls():
            await asyncio.gather(*map(asyncio.wrap_future, hanging), return_exceptions=True)

    def _list_hanging_calls(self) -> list[futures.Future[Any]]:
        return [call for call in self._given_up if not call.done()]


class BackgroundTasks:
    """Holds tasks that no one awaits, because the event loop keeps only weak references."""

    def __init__(self) -> None:
        self._tasks: list[asyncio.Task[None]] = []

    def __iter__(self) -> Iterator[asyncio.Task[None]]:
        return iter(self._tasks)

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks = [task for task in self._tasks if not task.done()]
        self._tasks.append(asyncio.create_task(work))

    def start_quietly(self, work: Awaitable[object]) -> None:
        """Start ``work``, and ignore its errors."""

        async def ignore_errors() -> None:
            with contextlib.suppress(Exception):
                await work

        self.start(ignore_errors())
