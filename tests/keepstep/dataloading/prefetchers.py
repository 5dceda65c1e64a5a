"""Prefetchers as users write them."""

from collections.abc import Iterator
from typing import Any

from keepstep.data import prefetch


def moved(batch: Any) -> Any:
    """Copy a batch, as on its way to a GPU."""
    return batch.double()


def prefetch_in_thread(batches: Any) -> Iterator[Any]:
    return prefetch(map(moved, batches), 3)


def prefetch_one_ahead(batches: Any) -> Iterator[Any]:
    current = None
    for batch in batches:
        upcoming = moved(batch)
        if current is not None:
            yield current
        current = upcoming
    yield from [] if current is None else [current]
