"""Saves state without a known framework: objects with ``state_dict``, random generators, and trees of arrays.

All state belongs to its rank, because we cannot know whether ranks hold equal copies.
"""

from __future__ import annotations

import sys
from collections.abc import Collection
from typing import Any

from keepstep.frameworks.base import Adapter
from keepstep.protocol.rank_config import RankConfig
from keepstep.state.in_place import filled, is_tree
from keepstep.state.parts import (
    capture_part,
    derive_generators,
    derive_random,
    load_into,
    random_state,
    set_random_state,
)
from keepstep.state.rank_local import OwnState
from keepstep.state.sequences import Convert, unchanged
from keepstep.state.tree import StateError


class Plain(Adapter):
    """The adapter for code without a known framework. ``device`` and ``strategy`` are None."""

    to_node: Convert = staticmethod(unchanged)  # for the arrays of a subclass's framework
    from_node: Convert = staticmethod(unchanged)

    @classmethod
    def join(cls, environment: RankConfig) -> Plain:
        return cls()

    def begin(self, parts: dict[str, Any]) -> None:
        for name, part in parts.items():
            refuse(name, part)

    def capture(self, parts: dict[str, Any]) -> tuple[dict[str, Any], OwnState]:
        """Return (state that is equal on all ranks, state of this rank)."""
        return {}, OwnState({name: capture_part(part, self.to_node) for name, part in parts.items()}, random_state())

    def apply(self, parts: dict[str, Any], shared: dict[str, Any], own: OwnState) -> dict[str, Any]:
        """Restore the state and return the parts. A plain tree is replaced by the saved one."""
        restored = {}
        for name, part in parts.items():
            state = own.parts[name]
            restored[name] = load_into(part, filled(state, part, own.replaced.get(name, ())) if is_tree(part) else state, self.from_node)
        set_random_state(own.random)
        return restored

    def reseed(self, names: Collection[str], parts: dict[str, Any], rank: int) -> None:
        """Reseed the random generators ``names`` (global ones or parts) for ``rank``, so that a new rank differs from the saved ones."""
        derive_random(names, rank)
        derive_generators(names, parts, rank)


def refuse(name: str, part: Any) -> None:
    """Raise StateError for a DataLoader that cannot save its position, and for Keras objects that we cannot save."""
    if any(kind.__module__.startswith("keras.") for kind in type(part).__mro__):
        refuse_keras_backend(f"restore: {name}")
    data = sys.modules.get("torch.utils.data")
    if data is not None and isinstance(part, data.DataLoader) and not hasattr(part, "state_dict"):
        raise StateError(
            f"restore: {name} is a torch DataLoader, whose position cannot be saved. Use data = keepstep.data.Batches(len(dataset), "
            "batch_size) and iterate over data.loader(dataset, num_workers=...), or use torchdata's StatefulDataLoader"
        )


def refuse_keras_backend(subject: str) -> None:
    """Raise StateError unless Keras 3 runs on TensorFlow."""
    if (backend := sys.modules["keras"].backend.backend()) != "tensorflow":
        raise StateError(
            f"{subject}: KeepStep cannot resume Keras on the {backend} backend, because a restart would lose the optimizer's state. "
            "Set `framework: tensorflow` and `env: {KERAS_BACKEND: tensorflow}` in the job spec"
        )
