"""Measures how long ``model.fit`` waits for its dataset.

From 3.16 on, Keras fetches each batch outside its graph, where a clock can time it. Earlier
versions do so only if they run eagerly. A fetch inside a graph is not measured.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from threading import get_ident
from typing import Any

import tensorflow as tf

from keepstep.common.stopwatch import DATA_WAIT, STOPWATCH
from keepstep.patches.tensorflow import DATA_TIMING


class FetchTimer:
    """Measures how long training steps wait for their dataset."""

    def __init__(self) -> None:
        # The thread whose next fetch is that of a training step. A generator behind the dataset may
        # use iterators in another thread.
        self._fetching_thread: int | None = None
        DATA_TIMING.attempt(self._install)

    def _install(self) -> None:
        from tensorflow.python.data.ops.iterator_ops import OwnedIterator
        from tensorflow.python.distribute.input_lib import DistributedIterator

        # Route each way to fetch a batch through ``_fetch``.
        for kind in (OwnedIterator, DistributedIterator):
            DATA_TIMING.check(Iterator=kind)
            DATA_TIMING.wrap(
                kind, __next__=self._fetch, get_next=self._fetch, get_next_as_optional=self._fetch
            )

    def _fetch(self, get_next: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Wrap an iterator's ``get_next``, and time it if it fetches eagerly for a step."""
        if self._fetching_thread != get_ident() or not tf.executing_eagerly():
            return get_next(*args, **options)
        self._fetching_thread = None  # a distributed iterator calls others
        return STOPWATCH.timed(DATA_WAIT, get_next)(*args, **options)

    def batch_begins(self) -> None:
        """Time the next fetch of this thread."""
        self._fetching_thread = get_ident()

    def batch_ends(self) -> None:
        self._fetching_thread = None


@cache
def get_fetch_timer() -> FetchTimer:
    """Return the process's timer, whose patches stay in place after a ``fit``."""
    return FetchTimer()
