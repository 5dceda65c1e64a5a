"""Lets a module unpickle its extra state, but only if the job itself has saved that.

Transformer Engine keeps the scales of FP8 there, as a pickle in a tensor. Since 2.18, it loads that
only with the variable ALLOW_PICKLES. Older versions always do.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator, Mapping
from typing import Any

from keepstep.state.model_files import SOURCES
from keepstep.state.shards import is_sharded_node, is_subclass_node
from keepstep.state.tree import StateError

ALLOW_PICKLES = "NVTE_ALLOW_UNSAFE_PICKLE_EXTRA_STATE"
FOREIGN_PICKLE = (
    "Transformer Engine would unpickle {key}, which can run code, and it comes from start_from. "
    f"If you trust its author, set {ALLOW_PICKLES}=1 in the job's `env`"
)


def is_extra_state(key: Any) -> bool:
    """Return whether this entry of a ``state_dict`` comes from ``get_extra_state``."""
    return str(key).endswith("_extra_state")


def _has_bytes(saved: Any) -> bool:
    is_node = is_sharded_node(saved) or is_subclass_node(saved)
    return is_node or 0 not in getattr(saved, "shape", (0,))


@contextlib.contextmanager
def permit_own_pickles(state: Mapping[str, Any]) -> Iterator[None]:
    """Surround the loading of a saved ``state``. Raises StateError for a foreign pickle."""
    previous = os.environ.get(ALLOW_PICKLES)
    if SOURCES.is_foreign and previous != "1" and "transformer_engine" in sys.modules:
        for key, value in state.items():
            if is_extra_state(key) and _has_bytes(value):
                raise StateError(FOREIGN_PICKLE.format(key=key))
    if not SOURCES.is_foreign:
        os.environ[ALLOW_PICKLES] = "1"
    try:
        yield
    finally:
        os.environ.pop(ALLOW_PICKLES, None)
        os.environ.update({} if previous is None else {ALLOW_PICKLES: previous})
