"""Finds out which ``Batches`` a running ``fit`` trains on. Keras does not show its arguments to callbacks."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from traceback import walk_stack
from typing import Any

import tensorflow as tf

from keepstep.data import Batches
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
