"""Finds out which ``Batches`` a running ``fit`` trains on. Keras does not show its arguments to callbacks."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from traceback import walk_stack
from typing import Any

import keras
import tensorflow as tf

from keepstep.data import Batches
from keepstep.patches.tensorflow import STABLE_GRAPH
from keepstep.snapshot.tree import StateError

# With these, a step would not train the batch at the saved position.
_REFUSED = {"RepeatDataset": ".repeat()", "CacheDataset": ".cache()", "ShuffleDataset": ".shuffle()"}


def batches_of_fit(model: Any) -> Batches | None:
    """Return the source of the training data, if it is a ``Batches``. Raises StateError if the fit would not follow its position."""
    calls = (frame.f_locals for frame, _ in walk_stack(sys._getframe()) if frame.f_code.co_name == "fit")
    arguments = next((call for call in calls if call.get("self") is model), {})
    data, kinds = next(_sources(arguments.get("x"), ()), (None, ()))
    refused = [call for kind, call in _REFUSED.items() if kind in kinds]
    if data is not None and arguments.get("steps_per_epoch") not in (None, -1):
        refused.append("steps_per_epoch")
    if refused:
        raise StateError(
            f"fit: KeepStep cannot track the position in this data. Remove {' and '.join(refused)}. "
            "data.dataset() shuffles, ends each epoch and starts the next one by itself"
        )
    return data


def _sources(dataset: Any, kinds: tuple[str, ...]) -> Iterator[tuple[Batches, tuple[str, ...]]]:
    """Yield each ``Batches`` that feeds the dataset, with the class names of the transformations in between."""
    if hasattr(dataset, "keepstep_batches"):
        yield dataset.keepstep_batches, kinds
    elif isinstance(dataset, tf.distribute.DistributedDataset):
        yield from _sources(getattr(dataset, "_original_dataset", None), kinds)
    elif isinstance(dataset, tf.data.Dataset):
        for source in dataset._inputs():
            yield from _sources(source, (*kinds, type(dataset).__name__.lstrip("_")))


def fetch_in_graph(model: Any) -> None:
    """Make a Keras 3 model use one graph for batches of all sizes.

    From 3.16 on, Keras traces a special graph for the first size that it sees. It rounds differently, and a restart may see another first.
    """
    train = model.train_function
    is_from_keras = type(model).make_train_function is keras.Model.make_train_function
    if not is_from_keras or model.run_eagerly or hasattr(train, "get_concrete_function") or isinstance(train, _GraphStep):
        return
    STABLE_GRAPH.replace(model, train_function=_GraphStep(train))


class _GraphStep:
    def __init__(self, train: Any) -> None:
        def one_step_on_iterator(iterator: Any) -> Any:  # ``keras_timing`` knows this name
            return train(iter([iterator.get_next()]))

        self._train = train
        self._graph = tf.function(one_step_on_iterator, autograph=False, reduce_retracing=True)

    def __call__(self, iterator: Any) -> Any:
        is_dataset = isinstance(iterator, (tf.data.Iterator, tf.distribute.DistributedIterator))  # not so in ``train_on_batch``
        return self._graph(iterator) if is_dataset else self._train(iterator)
