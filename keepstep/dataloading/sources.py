"""The kinds of data that KeepStep follows, by class name, so that we need not import them."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sized
from functools import cache
from typing import Any

from keepstep.patches.patch import LibraryPatch
from keepstep.state.arrays import isinstance_by_name

BATCHES = "keepstep.data.Batches"
STREAM = "datasets.iterable_dataset.IterableDataset"
LOADER = "torchdata.stateful_dataloader.stateful_dataloader.StatefulDataLoader"
DISPATCHER = "accelerate.data_loader.DataLoaderDispatcher"
ACCELERATE_LOADERS = "accelerate.data_loader.DataLoaderShard", DISPATCHER
# Attribute; see ``keepstep.data.set_prefetch_depth``.
STATED_DEPTH_ATTRIBUTE = "keepstep_prefetch_depth"


def has_length(loader: Sized) -> bool:
    """Return whether ``len`` works. The loader of a stream has the method, but may raise."""
    try:
        len(loader)
    except (TypeError, NotImplementedError):
        return False
    return True


def holds_inexact_stream(owner: Any) -> bool:
    """Return whether ``owner`` wraps a stream whose own state would lose buffered samples.

    We take any iterable with a ``state_dict`` and a stream in an attribute for such a wrapper.
    """
    streams = [
        value
        for value in getattr(owner, "__dict__", {}).values()
        if isinstance_by_name(value, STREAM)
    ]
    wraps_stream = streams and hasattr(owner, "state_dict") and hasattr(owner, "__iter__")
    if not wraps_stream or "torch" not in sys.modules:  # the import below would load torch
        return False
    from keepstep.dataloading.streams import has_exact_state

    return not all(map(has_exact_state, streams))


def divert_method(
    patch: LibraryPatch, owner: Any, name: str, handler: Callable[[Any, Any], Any]
) -> None:
    """Send calls of a special method of this one object to ``handler(original, owner)``."""
    # Python looks up special methods on the class.
    defining_class = next(base for base in type(owner).__mro__ if name in vars(base))
    _install_diversion(patch, defining_class, name)
    vars(owner)[f"keepstep{name}"] = handler


@cache
def _install_diversion(patch: LibraryPatch, defining_class: Any, name: str) -> None:
    original = getattr(defining_class, name)

    def diverted(owner: Any) -> Any:
        handler = vars(owner).get(f"keepstep{name}")
        return original(owner) if handler is None else handler(original, owner)

    patch.replace(defining_class, **{name: diverted})
