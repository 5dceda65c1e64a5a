"""Measures how long ``model.fit`` waits for its dataset.

Keras fetches each batch inside its graph, where no callback can see it. So while Keras builds that
graph, we put a timestamp on each side of the fetch, and sum the differences in a variable. The
batch itself is not touched. With op determinism, TensorFlow refuses timestamps, so we measure
nothing. From 3.16 on, Keras fetches outside its graph, and a clock is enough.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from threading import get_ident
from time import perf_counter
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

import tensorflow as tf

from keepstep.common.stopwatch import DATA_WAIT, STOPWATCH
from keepstep.patches.tensorflow import DATA_TIMING

if TYPE_CHECKING:
    import keras

# Keras's outer functions. XLA, which has no timestamps, compiles only the inner one.
GRAPHS = ("multi_step_on_iterator", "one_step_on_iterator")
READ_INTERVAL_S = 0.25  # reading the variable costs too much for every short step


class FetchTimer:
    """Measures how long training steps wait for their dataset."""

    def __init__(self) -> None:
        # The graph sums the seconds of waiting here. None if this TensorFlow cannot be measured.
        self._wait_variable: Any = None
        self._models: WeakSet[keras.Model] = WeakSet()  # those whose graphs have timestamps
        self._times_next_fetch = False  # the next fetch is that of a training step
        self._batch_begun_at = 0.0
        self._read_at = 0.0  # when we last read the variable
        self._measured_wait_s = 0.0  # its value then
        self._reported_wait_s = 0.0  # how much of that the stopwatch has got
        # A generator behind the dataset may use iterators in another thread.
        self._training_thread = 0
        DATA_TIMING.attempt(self._install)

    def _install(self) -> None:
        from tensorflow.python.data.ops.iterator_ops import OwnedIterator
        from tensorflow.python.distribute.input_lib import DistributedIterator
        from tensorflow.python.framework.config import is_op_determinism_enabled
        from tensorflow.python.ops.resource_variable_ops import ResourceVariable

        # Op determinism forbids timestamps. If the script enables it later, Keras must first
        # rebuild the graphs that have them.
        DATA_TIMING.wrap(tf.config.experimental, enable_op_determinism=self._drop_graphs)
        self._is_deterministic = is_op_determinism_enabled
        # Route each way to fetch a batch through ``_fetch``.
        for kind in (OwnedIterator, DistributedIterator):
            DATA_TIMING.check(Iterator=kind)
            DATA_TIMING.wrap(
                kind, __next__=self._fetch, get_next=self._fetch, get_next_as_optional=self._fetch
            )
        with tf.device("/cpu:0"):
            # Use the low-level class, because a distribution strategy would mirror a tf.Variable.
            self._wait_variable = ResourceVariable(0.0, dtype=tf.float64, trainable=False)

    def _fetch(self, get_next: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Wrap an iterator's ``get_next``, and time it if it fetches for a training step.

        An eager fetch is timed with a clock. While Keras builds one of its ``GRAPHS``, the fetch
        gets timestamps. In any other graph, it stays as it is.
        """
        fetch = partial(get_next, *args, **options)
        if not self._times_next_fetch or self._training_thread != get_ident():
            return fetch()
        self._times_next_fetch = False  # a distributed iterator calls others
        if tf.executing_eagerly():
            return STOPWATCH.timed(DATA_WAIT, fetch)()
        batch = (
            self._fetch_between_timestamps(fetch)
            if tf.compat.v1.get_default_graph().name in GRAPHS
            else fetch()
        )
        self._times_next_fetch = True  # TensorFlow builds a graph twice if it creates variables
        return batch

    def _fetch_between_timestamps(self, fetch: Callable[[], Any]) -> Any:
        """Add the fetch to the graph, with operations that add its duration to our variable.

        The control dependencies put one timestamp before the fetch, and the other after it.
        """
        with tf.device("/cpu:0"):
            begun = tf.timestamp()
        with tf.control_dependencies([begun]):
            batch = fetch()
        tensors = [
            value
            for value in tf.nest.flatten(batch, expand_composites=True)
            if isinstance(value, tf.Tensor)
        ]
        with tf.device("/cpu:0"), tf.control_dependencies(tensors):
            self._wait_variable.assign_add(
                tf.maximum(tf.timestamp() - begun, 0.0), read_value=False
            )
        return batch

    def batch_begins(self, model: keras.Model) -> None:
        """Time the next fetch of this thread, if TensorFlow allows it."""
        self._times_next_fetch = self._wait_variable is not None and not self._is_deterministic()
        self._batch_begun_at = perf_counter()
        self._training_thread = get_ident()
        if self._times_next_fetch:
            # This model's graph gets timestamps, so it must be rebuilt if the script enables op
            # determinism.
            self._models.add(model)

    def _drop_graphs(self, enable_determinism: Callable[[], None]) -> None:
        """Wrap ``enable_op_determinism``: first make Keras rebuild the graphs that have timestamps.

        That cannot wait for the next ``fit``, which may run without our callback.
        """
        for model in self._models:
            model.make_train_function(force=True)
        self._models.clear()
        enable_determinism()

    def batch_ends(self) -> None:
        """Pass the time that the graph has waited for data on to the stopwatch.

        We read the variable only now and then, so it may have grown by the waits of several steps.
        A step reports at most its own duration, and the rest follows with the next ones.
        """
        self._times_next_fetch = False
        now = perf_counter()
        if self._wait_variable is not None and now - self._read_at >= READ_INTERVAL_S:
            self._measured_wait_s = float(self._wait_variable.numpy())
            self._read_at = now
        seconds = min(self._measured_wait_s - self._reported_wait_s, now - self._batch_begun_at)
        if seconds > 0:
            self._reported_wait_s += seconds
            STOPWATCH.add(DATA_WAIT, seconds)


@cache
def get_fetch_timer() -> FetchTimer:
    """Return the process's timer. A graph outlives the ``fit`` that built it."""
    return FetchTimer()
