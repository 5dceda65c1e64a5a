"""Refuses an optimizer whose ``state_dict`` leaves out its moments, as some sharded ones do."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import torch

from keepstep.state.arrays import is_array, local_size
from keepstep.state.in_place import iter_leaves
from keepstep.state.tree import PackedArrays, StateError


class IncompleteOptimizerState(StateError):
    """A restart would train on with empty or uninitialized moments."""

    remedy = "Use an optimizer whose state_dict has its moments"  # under a trainer


def is_optimizer(value: Any) -> bool:
    """Whether it acts as one. Many wrappers do not derive from torch's class."""
    has_methods = hasattr(type(value), "step") and hasattr(type(value), "zero_grad")
    return has_methods and not isinstance(value, torch.nn.Module)


def check_optimizer_state(name: str, optimizer: Any, saved: Any, parts: Collection[Any]) -> bool:
    """Raise IncompleteOptimizerState if ``saved`` lacks most of the state of the parameters.

    That includes the state of inner optimizers, unless they are among the ``parts``. Return whether
    there is any state yet, because most optimizers create it in their first update.
    """
    optimizers = [optimizer]
    seen_ids = set(map(id, parts))
    states = {}  # by id, because a wrapper may share its inner optimizer's
    for each in optimizers:
        attributes = getattr(each, "__dict__", {})
        states[id(attributes.get("state"))] = attributes.get("state")
        inner = {id(leaf): leaf for _, leaf in iter_leaves(attributes) if is_optimizer(leaf)}
        optimizers += [inner[key] for key in inner.keys() - seen_ids]
        seen_ids.update(inner)
    held_count, saved_count = _count_values(states), _count_values(saved)
    if saved_count < held_count / 2:
        raise IncompleteOptimizerState(
            f"{name} holds {held_count:,} values for its parameters, "
            f"but its state_dict has only {saved_count:,}\n"
            "A restart would lose the others. Remove run.restore, let your script write its own "
            "checkpoints, and name them in `restart.resume`"
        )
    return held_count > 0


def _count_values(tree: Any) -> int:
    """Count the elements that this rank has of a tree's arrays, except for counters."""
    count = 0
    for _, leaf in iter_leaves(tree):
        if isinstance(leaf, PackedArrays):
            count += _count_values(leaf.arrays)
        elif isinstance(leaf, bytes):
            count += len(leaf)
        elif is_array(leaf) and leaf.ndim:
            count += local_size(leaf)
    return count
