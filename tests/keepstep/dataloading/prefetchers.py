"""Prefetchers as users write them."""

from __future__ import annotations

import queue
import threading
from collections.abc import Iterator
from typing import Any


def moved(batch: Any) -> Any:
    """Copy a batch, as on its way to a GPU."""
    return batch.double()


def threaded(batches: Any, kind: Any = queue.Queue) -> Iterator[Any]:
    ready, room, closed = kind(), threading.Semaphore(3), threading.Event()

    def fill() -> None:
        for batch in batches:
            ready.put(moved(batch))
            if room.acquire() and closed.is_set():
                return
        ready.put(None)

    (thread := threading.Thread(target=fill, daemon=True)).start()
    try:
        while (batch := ready.get()) is not None:
            room.release()
            yield batch
    finally:
        closed.set()
        room.release()
        thread.join()


def delayed(batches: Any) -> Iterator[Any]:
    current = None
    for batch in batches:
        upcoming = moved(batch)
        if current is not None:
            yield current
        current = upcoming
    yield from [] if current is None else [current]
