"""What KeepStep knows about the training data of a ``fit``, and whether a restart gets the same
order.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import keras
import tensorflow as tf
from tensorflow.python.ops.resource_variable_ops import ResourceVariable

from keepstep.data import Batches
from keepstep.patches.tensorflow import ARRAY_ORDER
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
