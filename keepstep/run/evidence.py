"""Selects the evidence in a step's sample: what went into the step, beside the saved state.

It shows why a result differs, and never spoils one that matches. Reading it waits for no device.
"""

from __future__ import annotations

import sys
import zlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from keepstep.snapshot.sampling import MAX_DEPTH, MAX_KEYS, pick_evenly, walk_sparsely
from keepstep.snapshot.sketch import ReadingKind, SelectedLeaves
from keepstep.state.arrays import host_bytes, is_array, is_jax_array, isinstance_by_name
from keepstep.state.parts import get_part_state

if TYPE_CHECKING:
    from keepstep.run.training import Training

BATCH_ARRAYS = 3
_GENERATORS = (
    "random.Random",
    "numpy.random.Generator",
    "numpy.random.RandomState",
    "torch.Generator",
)


def select_evidence(training: Training, global_generators: Mapping[str, Any]) -> SelectedLeaves:
    """Yield the evidence of the step that has just finished."""
    for name, batch, sample_count in training.data.list_last_batches(training.parts):
        if sample_count:
            yield f"{name}/samples", ReadingKind.DATA_LENGTH, sample_count
        leaves = walk_sparsely(batch, f"{name}/batch", MAX_DEPTH, MAX_KEYS)
        # The other frameworks would compile a kernel for each shape, and wait for it.
        arrays = [
            (path, ReadingKind.BATCH, leaf)
            for path, leaf in leaves
            if isinstance_by_name(leaf, "torch.Tensor", "numpy.ndarray") and is_array(leaf)
        ]
        yield from pick_evenly(arrays, BATCH_ARRAYS)
    for name, count in training.modes.count_training().items():
        yield f"{name}/modules in training mode", ReadingKind.MODE, count
    for name, state in global_generators.items():
        yield f"the generator of {name}", ReadingKind.GENERATOR, _digest(state)
    for name, part in training.parts.items():
        if isinstance_by_name(part, *_GENERATORS):
            yield name, ReadingKind.GENERATOR, _digest(get_part_state(part))
        elif is_jax_array(part) and str(part.dtype).startswith("key<"):
            # Any sample of a JAX array waits for its step, so this adds no wait.
            yield name, ReadingKind.GENERATOR, sys.modules["jax"].random.key_data(part)


def _digest(state: Any) -> int:
    """Return a checksum of a generator's state, which is in host memory."""
    if isinstance(state, dict | list | tuple):
        items = state.values() if isinstance(state, dict) else state
        state = [item if isinstance(item, int) else _digest(item) for item in items]
    elif is_array(state):
        return zlib.crc32(host_bytes(state))
    return zlib.crc32(repr(state).encode())
