"""Saves state without a known framework: objects with ``state_dict``, random generators, and trees
of arrays.

All state belongs to its rank, because we cannot know whether ranks hold equal copies.

The "parts" are the objects that the script has passed to ``run.restore``, by name.
"""

from __future__ import annotations

import sys
from typing import Any

from keepstep.frameworks.base import FrameworkAdapter
from keepstep.protocol.rank_config import RankConfig
from keepstep.state.in_place import fill_in_place, is_tree
from keepstep.state.parts import (
    capture_part,
    get_random_state,
    restore_part,
    set_random_state,
)
from keepstep.state.rank_local import RankLocalState
from keepstep.state.sequences import NodeConverter, identity
from keepstep.state.tree import StateError


class PlainAdapter(FrameworkAdapter):
    """The adapter for code without a known framework. ``device`` and ``strategy`` are None."""

    to_node: NodeConverter = staticmethod(identity)  # for the arrays of a subclass's framework
    from_node: NodeConverter = staticmethod(identity)

    @classmethod
    def join(cls, config: RankConfig) -> PlainAdapter:
        return cls()

    def begin(self, parts: dict[str, Any]) -> None:
        for name, part in parts.items():
            refuse_unsupported_part(name, part)

    def capture(self, parts: dict[str, Any]) -> tuple[dict[str, Any], RankLocalState]:
        """Return (state that is equal on all ranks, state of this rank)."""
        return {}, RankLocalState(
            {name: capture_part(part, self.to_node) for name, part in parts.items()},
            get_random_state(),
        )

    def apply(
        self, parts: dict[str, Any], shared: dict[str, Any], rank_local: RankLocalState
    ) -> dict[str, Any]:
        """Restore the state and return the parts. A plain tree is replaced by the saved one."""
        restored = {}
        for name, part in parts.items():
            state = rank_local.parts[name]
            if is_tree(part):
                # Read the saved bytes straight into the arrays that the script has passed. Skip the
                # ``replaced`` paths, where training had put a new array in place of the first one:
                # something may still use that first array, so we must not overwrite it.
                state = fill_in_place(state, part, rank_local.replaced.get(name, ()))
            restored[name] = restore_part(part, state, self.from_node)
        set_random_state(rank_local.random)
        return restored


def refuse_unsupported_part(name: str, part: Any) -> None:
    """Raise StateError for a DataLoader that cannot save its position, and for Keras objects that
    we cannot save.
    """
    if any(kind.__module__.startswith("keras.") for kind in type(part).__mro__):
        refuse_keras_backend(f"restore: {name}")
    torch_data = sys.modules.get("torch.utils.data")
    if (
        torch_data is not None
        and isinstance(part, torch_data.DataLoader)
        and not hasattr(part, "state_dict")
    ):
        raise StateError(
            f"restore: {name} is a torch DataLoader, whose position cannot be saved. "
            "Use data = keepstep.data.Batches(len(dataset), "
            "batch_size) and iterate over data.loader(dataset, num_workers=...), "
            "or use torchdata's StatefulDataLoader"
        )


def refuse_keras_backend(subject: str) -> None:
    """Raise StateError unless Keras 3 runs on TensorFlow."""
    backend = sys.modules["keras"].backend.backend()
    if backend != "tensorflow":
        raise StateError(
            f"{subject}: KeepStep cannot resume Keras on the {backend} backend, "
            "because a restart would lose the optimizer's state. "
            "Set `framework: tensorflow` and `env: {KERAS_BACKEND: tensorflow}` in the job spec"
        )
