"""The training data of a ``fit``: its order, its position after a restart, and the wait for it.

To reach the saved position, Keras runs its own loops again, without training and without other
callbacks. So it creates the same iterators as before, in any version. With a seed, their number
decides how tf.data shuffles. A checkpoint of the iterator would hold the whole shuffle buffer, and
fails for generators.

From 3.16 on, Keras fetches each batch outside its graph, where a clock can time it. Earlier
versions do so only if they run eagerly. A fetch inside a graph is not measured.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cache
from threading import get_ident
from typing import Any

import keras
import tensorflow as tf
from tensorflow.python.ops.resource_variable_ops import ResourceVariable

from keepstep.common.stopwatch import DATA_WAIT, PROGRESS, STOPWATCH
from keepstep.data import Batches
from keepstep.frameworks.tensorflow.legacy_keras import DualKerasCallback
from keepstep.patches.tensorflow import ARRAY_ORDER, DATA_TIMING, REPLAY
from keepstep.state.tree import StateError

# With these, a step would not train the batch at the saved position.
_REFUSED_CALLS = {
    "RepeatDataset": ".repeat()",
    "CacheDataset": ".cache()",
    "ShuffleDataset": ".shuffle()",
}
_RANDOM = ("ShuffleDataset", "RandomDataset")
_DEFAULT_SEED = 87654321  # what TensorFlow reports if the script has set none
# Keras then has a fixed seed of its own.
_SEEDS_ARRAYS = tuple(map(int, keras.__version__.split(".")[:2])) >= (3, 16)
_UNSEEDED = (
    "This fit shuffles its data, but TensorFlow has no global seed. "
    "So a restart may repeat some samples of the epoch, and leave out others. "
    "Call keras.utils.set_random_seed before you create the data"
)
_UNORDERED = (
    "KeepStep cannot restore the order of data with deterministic=False. "
    "So a restart may repeat some samples, and leave out others. "
    "Set deterministic=True in the dataset's options"
)
_UNKNOWN = (
    "KeepStep cannot save the order of this fit's data, which comes from {source}. "
    "If that order is random, a restart repeats some samples of the epoch, "
    "and leaves out others. Use arrays, tf.data without a generator, or keepstep.data.Batches"
)


class FitInput:
    """The training data of a ``fit``, and whether a restart gets it in the same order.

    ``arguments`` are those of ``fit``. ``is_legacy``: the model is one of tf_keras.
    """

    def __init__(self, arguments: dict[str, Any], is_legacy: bool) -> None:
        self._x = arguments.get("x")
        self._random = tf.compat.v2.random if is_legacy else tf.random
        self._seed: Any = None  # the variable that ``control_shuffle`` shuffles by
        self._has_steps_per_epoch = arguments.get("steps_per_epoch") not in (None, -1)
        # The last name in each path is the class of that dataset.
        self._datasets = list(_walk_datasets(self._x))
        class_names = {path[-1] for _, path in self._datasets}
        self.is_arrays = any(
            tf.is_tensor(leaf) or hasattr(leaf, "ndim") for leaf in tf.nest.flatten(self._x)
        )
        # Keras shuffles arrays if ``fit`` says so. A dataset shuffles only if its pipeline does.
        self._shuffle = (
            arguments.get("shuffle") if self.is_arrays else not class_names.isdisjoint(_RANDOM)
        )
        # Given any operation's seed, TensorFlow returns the global one, or a default if the script
        # has set none. For arrays, newer versions of Keras have a fixed seed of their own.
        global_seed, _ = tf.compat.v1.get_seed(1)
        is_seeded_by_keras = self.is_arrays and _SEEDS_ARRAYS and not is_legacy
        self._is_seeded = global_seed != _DEFAULT_SEED or is_seeded_by_keras
        self.has_cache = "CacheDataset" in class_names
        # Whether each epoch continues the iterator of the one before, so that its data depends on
        # how much the earlier epochs have read.
        self.spans_epochs = (
            self._has_steps_per_epoch
            or "RepeatDataset" in class_names
            or (self.is_arrays and is_legacy)
        )
        shuffles = {id(dataset) for dataset, path in self._datasets if path[-1] == "ShuffleDataset"}
        # Whether the validation reads a shuffle of the training data, and so advances its order.
        self.shares_shuffle = any(
            id(dataset) in shuffles
            for dataset, _ in _walk_datasets(arguments.get("validation_data"))
        )

    def find_batches(self) -> Batches | None:
        """Return the source of the data, if it is a ``Batches``.

        Raises StateError if the fit would not follow its position.
        """
        # ``Batches.dataset()`` marks its result with ``keepstep_batches``. The path has the classes
        # of the datasets that the script has put on top, such as "RepeatDataset".
        sources = (
            (dataset.keepstep_batches, path)
            for dataset, path in self._datasets
            if hasattr(dataset, "keepstep_batches")
        )
        data, class_names = next(sources, (None, ()))
        refused = [call for kind, call in _REFUSED_CALLS.items() if kind in class_names]
        if data is not None and self._has_steps_per_epoch:
            refused.append("steps_per_epoch")
        if refused:
            raise StateError(
                "fit: KeepStep cannot track the position in this data. "
                f"Remove {' and '.join(refused)}. "
                "data.dataset() shuffles, ends each epoch and starts the next one by itself"
            )
        return data

    def find_risk(self) -> str | None:
        """Return a warning if a restart may get another order.

        There are three risks: the data comes from Python code that we cannot inspect, the pipeline
        does not keep its order, or it is shuffled without a seed.
        """
        if not self.is_arrays and not self._datasets:
            return _UNKNOWN.format(source=f"a {type(self._x).__name__}")
        # TensorFlow builds ``from_generator`` from these two classes.
        if any(path[-2:] == ("FlatMapDataset", "TensorDataset") for _, path in self._datasets):
            return _UNKNOWN.format(source="Dataset.from_generator")
        if self._datasets:
            final_dataset, _ = self._datasets[0]
            if final_dataset.options().deterministic is False:
                return _UNORDERED
        # ``needs_seed`` means that KeepStep seeds the shuffle itself.
        return _UNSEEDED if self._shuffle and not self._is_seeded and not self.needs_seed else None

    def control_shuffle(self) -> ExitStack:
        """Make Keras shuffle arrays by our own seed if the script has none. Return the undo.

        Keras builds its dataset with one call of ``tf.random.shuffle``. We replace that call with a
        stateless shuffle, whose seed is a variable that ``set_seed`` fills later. Setting a global
        seed instead would give each epoch the same order.
        """
        if self._is_seeded or not self.is_arrays or self._shuffle is not True:
            return ExitStack()

        def shuffle(indices: tf.Tensor) -> tf.Tensor:
            undo.close()  # replace only the first call, in which Keras builds its dataset
            with tf.init_scope(), tf.device("/cpu:0"):
                # A strategy would mirror a tf.Variable.
                self._seed = ResourceVariable([0, 0], dtype=tf.int64, trainable=False)
            # The second number of the seed counts the epochs.
            return tf.random.experimental.stateless_shuffle(indices, self._seed.assign_add([0, 1]))

        undo = ARRAY_ORDER.replace(
            self._random, shuffle=tf.autograph.experimental.do_not_convert(shuffle)
        )
        return undo

    @property
    def needs_seed(self) -> bool:
        return self._seed is not None

    def set_seed(self, seed: int, first_epoch: int) -> None:
        self._seed.assign([seed, first_epoch])


def _walk_datasets(
    dataset: Any, path: tuple[str, ...] = ()
) -> Iterator[tuple[Any, tuple[str, ...]]]:
    """Yield a dataset and all that feed it, each with the class names on the way to it."""
    if isinstance(dataset, tf.distribute.DistributedDataset):
        yield from _walk_datasets(getattr(dataset, "_original_dataset", None), path)
    elif isinstance(dataset, tf.data.Dataset):
        path = (*path, type(dataset).__name__.lstrip("_"))
        yield dataset, path
        for source in dataset._inputs():
            yield from _walk_datasets(source, path)


@dataclass
class FitPosition:
    """Where the next step of a fit is."""

    first_epoch: int = 0
    epoch: int = 0
    batch: int = 0
    epoch_length: int | None = None  # in batches, if Keras had to find it out


class ReplayCallback(DualKerasCallback):
    """Replaces the training step and all callbacks until the fit reaches its saved position.

    It calls ``arrive`` there. With ``creates_variables``, its first step is a real one.
    """

    def __init__(self, arrive: Callable[[], None], creates_variables: bool) -> None:
        super().__init__()
        self._on_arrival = arrive
        self._creates_variables = creates_variables
        self.undo = ExitStack()
        self._logs: Any = {}

    def start(self, model: keras.Model, callback_list: keras.callbacks.CallbackList) -> None:
        self.set_model(model)
        self._train = model.train_function
        self.undo.enter_context(REPLAY.replace(model, train_function=self._replay_step))
        self.undo.enter_context(REPLAY.replace(callback_list, callbacks=[self]))

    def _replay_step(self, iterator: Any) -> Any:
        """Stand in for ``train_function``: consume one batch, and return logs for Keras."""
        # A long replay must not look like a hang.
        PROGRESS.show()
        # Only a real step creates all variables. The restore that follows discards its update.
        if self._creates_variables:
            self._creates_variables = False
            self._logs = self._train(iterator)
        else:
            next(iterator)
        return self._logs

    def _finish(self) -> None:
        self.undo.close()
        self._on_arrival()


class BatchReplay(ReplayCallback):
    """Reads the finished batches of the current epoch."""

    def __init__(self, arrive: Callable[[], None], batches: float) -> None:
        super().__init__(arrive, creates_variables=True)  # those of the metrics
        self._batches = batches

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        if batch + 1 >= self._batches:
            self._finish()

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        self._finish()  # the data has become shorter


class EpochReplay(ReplayCallback):
    """Passes the epochs before ``position``, and reads only what later epochs depend on.

    After ``limit_s``, it gives up on the order of the data, and only counts the batches.
    """

    def __init__(
        self,
        arrive: Callable[[], None],
        creates_variables: bool,
        data: FitInput,
        position: FitPosition,
        limit_s: float,
    ) -> None:
        super().__init__(arrive, creates_variables)
        self._data = data
        self._position = position
        self._deadline = time.monotonic() + limit_s
        self.has_given_up = False

    def start(self, model: keras.Model, callback_list: keras.callbacks.CallbackList) -> None:
        """Take over the fit, and also its validation, which the replay skips where it can."""
        super().start(model, callback_list)
        self._knows_length = bool(callback_list.params.get("steps") or self._position.epoch_length)
        # Keras asks for the metrics' results although no step may have built them yet.
        self.undo.enter_context(
            REPLAY.wrap(model, evaluate=self._evaluate, get_metrics_result=_tolerate_unbuilt)
        )

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        """Decide whether we must read every batch of this epoch.

        We must if the epoch fills a cache, if only reading shows where it ends, or if the next
        epoch continues with the same iterator (``spans_epochs``). Otherwise it is enough to count
        the batches.
        """
        data = self._data
        # The deadline applies only if we read to keep the data's order. With ``shares_shuffle``,
        # that reading happens in ``_evaluate``: validation advances the training data's shuffle.
        order_needs_reading = data.spans_epochs or data.shares_shuffle
        self.has_given_up = order_needs_reading and time.monotonic() > self._deadline
        fills_cache = data.has_cache and epoch == self._position.first_epoch
        affects_later_epochs = data.spans_epochs and not self.has_given_up
        self._reads_all = fills_cache or not self._knows_length or affects_later_epochs

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        self._batch = batch

    def _replay_step(self, iterator: Any) -> Any:
        """Stand in for ``train_function``: read a batch only if we must, or else just count it."""
        # Read the first batch of each new iterator, because the number of started iterators decides
        # how tf.data shuffles.
        starts_iterator = self._batch == 0 and not self._data.spans_epochs
        if self._reads_all or starts_iterator or self._creates_variables:
            super()._replay_step(iterator)
        elif self._batch == self._position.epoch_length:
            raise StopIteration  # as the data would, to show Keras the end of the epoch
        return self._logs

    def _evaluate(self, evaluate: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Skip the validation, unless it advances a shuffle that the training data uses too."""
        if self._data.shares_shuffle and not self.has_given_up:
            return evaluate(*args, **options)
        return {}

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        logs.clear()
        if epoch + 1 >= self._position.epoch:
            self._finish()

    def on_train_end(self, logs: Any = None) -> None:
        self._finish()  # tf_keras ends a fit whose data has become too short


def _tolerate_unbuilt(get_metrics_result: Callable[[], Any]) -> Any:
    try:
        return get_metrics_result()
    except ValueError:  # no step has built the metrics yet
        return {}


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
