"""Follows batches from thread to thread, through ``queue.Queue`` and ``concurrent.futures.Future``.

A batch may be copied or changed on its way, so we do not follow the object. Whatever a thread puts
into a queue gets the number of the newest batch that has reached this thread, and passes it to the
thread that takes it out. We patch nothing until a second thread fetches.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import cache
from queue import Queue
from typing import Any

from keepstep.patches.data import PREFETCH_QUEUES

# Takes the number of a batch, and whether it must be the newest so far.
ArrivalCallback = Callable[[int, bool], None]
_TAG = "_keepstep_batches"


class _ThreadArrivals(threading.local):
    """The newest batch of each source that has reached this thread, by the source's callback."""

    def __init__(self) -> None:
        self.numbers: dict[ArrivalCallback, int] = {}


_thread_arrivals = _ThreadArrivals()


def note_arrival(receive: ArrivalCallback, number: int) -> None:
    """Note that a batch has reached this thread.

    ``receive`` is called in each thread that it reaches from here.
    """
    _patch_queues()
    _thread_arrivals.numbers[receive] = max(number, _thread_arrivals.numbers.get(receive, 0))


def _deliver_tag(numbers: dict[ArrivalCallback, int], in_order: bool) -> None:
    """Tell each source that its batch has reached this thread, with an item that it took out."""
    for receive, number in numbers.items():
        note_arrival(receive, number)
        receive(number, in_order)


@cache
def _patch_queues() -> None:
    """Make queues and futures tag each item with the batches that have reached its sender.

    A tag has an entry for each source of batches, such as a data loader: the source's callback, and
    the number of its newest batch. Taking the item out calls these callbacks in the taking thread.
    A queue keeps its tags in a deque beside its items, in the same order. A future has one tag, for
    its result, which may be read in any order.
    """
    PREFETCH_QUEUES.check(Queue=Queue, Future=Future)
    queue: Any = Queue
    future: Any = Future
    original_put = queue._put
    original_get = queue._get
    original_set_result = future.set_result
    original_result = future.result

    # A queue calls these two while it holds its lock.
    def tagged_put(self: Any, item: Any) -> None:
        original_put(self, item)
        vars(self).setdefault(_TAG, deque()).append(dict(_thread_arrivals.numbers))

    def tagged_get(self: Any) -> Any:
        tags = vars(self).get(_TAG, ())
        while len(tags) > len(self.queue):  # the script has cleared the queue
            tags.popleft()
        # With fewer tags than items, the next item is from before our patch, and has no tag.
        if tags and len(tags) == len(self.queue):
            _deliver_tag(tags.popleft(), in_order=True)
        return original_get(self)

    def tagged_set_result(self: Any, value: Any) -> None:
        setattr(self, _TAG, dict(_thread_arrivals.numbers))
        original_set_result(self, value)

    def tagged_result(self: Any, timeout: float | None = None) -> Any:
        value = original_result(self, timeout)
        _deliver_tag(getattr(self, _TAG, {}), in_order=False)
        return value

    PREFETCH_QUEUES.replace(queue, _put=tagged_put, _get=tagged_get)
    PREFETCH_QUEUES.replace(future, set_result=tagged_set_result, result=tagged_result)
