"""Chooses what a sketch samples of a module or an optimizer.

A sketch is a small sample of a rank's state around a step. Comparing sketches shows whether a
restart is exact. A ``state_dict`` would take too long at every step. So we choose a few values
once, and return a function that yields them as (path, kind, value). The ``ReadingKind`` says what a
difference in a value proves. ``choose_arrays`` picks up to ``MAJOR_ARRAYS`` matrices, which get the
given kind, and a few vectors, which are MINOR because they may be all rounding noise.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from keepstep.frameworks.pytorch.state.deepspeed import DeepSpeedState
from keepstep.frameworks.pytorch.wrappers import unwrap_module
from keepstep.snapshot.sampling import (
    MAJOR_ARRAYS,
    MINOR_ARRAYS,
    NUMBERS,
    choose_arrays,
    pick_evenly,
)
from keepstep.snapshot.sketch import LeafSelector, ReadingKind, SelectedLeaves
from keepstep.state.arrays import is_number, local_size


def choose_from_module(module: torch.nn.Module) -> LeafSelector:
    """Choose a few trained weights, and a few frozen weights or buffers."""
    trained = {}
    untrained_paths = []
    for prefix, owner in unwrap_module(module).named_modules():
        for key, tensor in (*owner._parameters.items(), *owner._buffers.items()):
            # Skip tensors that have no values on this rank, and buffers that no ``state_dict``
            # saves.
            if (
                tensor is None
                or is_lazy(tensor)
                or not local_size(tensor)
                or key in owner._non_persistent_buffers_set
            ):
                continue
            path = f"{prefix}.{key}" if prefix else key
            if tensor.requires_grad:
                trained[path] = tensor
            elif tensor.is_floating_point():
                untrained_paths.append(path)
    # WEIGHT marks an array that only an update changes. The other tensors get the general kind
    # ARRAY, because a forward pass may change a buffer.
    chosen = choose_arrays(trained, ReadingKind.WEIGHT) | dict.fromkeys(
        pick_evenly(untrained_paths, MINOR_ARRAYS), ReadingKind.ARRAY
    )
    # Look the tensors up by path at each step, because the script may replace them.
    getters = [(f"/{path}", kind, attrgetter(path)) for path, kind in chosen.items()]

    def select(part: torch.nn.Module) -> SelectedLeaves:
        inner = unwrap_module(part)
        return [(path, kind, get(inner)) for path, kind, get in getters]

    return select


def choose_from_optimizer(optimizer: torch.optim.Optimizer) -> LeafSelector:
    """Choose the rates, the step count, and a state tensor of two parameters, such as a momentum.

    A momentum shows that a step had another batch far more clearly than the weights do.
    """
    groups = enumerate(optimizer.param_groups)
    params_with_state = {
        (group_index, param_index): param
        for group_index, group in groups
        for param_index, param in enumerate(group["params"])
        if optimizer.state.get(param)
    }
    # A position is (group, index in it). Here, ARRAY serves only to tell the main choices from the
    # MINOR ones, which we drop.
    positions = [
        position
        for position, kind in choose_arrays(params_with_state, ReadingKind.ARRAY).items()
        if kind is ReadingKind.ARRAY
    ]
    if len(positions) == MAJOR_ARRAYS:
        # Drop the first and the last, because a batch touches few rows of an embedding or a head.
        positions = positions[1:-1]

    def select(part: torch.optim.Optimizer) -> SelectedLeaves:
        yield from _select_rates(part.param_groups)
        for group, index in positions:
            state = part.state.get(part.param_groups[group]["params"][index], {})
            if is_number(count := state.get("step")) or isinstance(count, torch.Tensor):
                yield "/step", ReadingKind.OPTIMIZER, count
            for key, value in state.items():
                # Skip scalars such as the step count. The kind is WEIGHT because only an update
                # changes an optimizer's state.
                if isinstance(value, torch.Tensor) and value.ndim and value.is_floating_point():
                    yield f"/{key} of parameter {index} in group {group}", ReadingKind.WEIGHT, value
                    break

    return select


def choose_from_engine(engine: DeepSpeedState) -> LeafSelector:
    """Choose the learning rates of a DeepSpeed engine, and a few of its master weights."""

    def select(part: Any) -> SelectedLeaves:
        _, basic_optimizer, *_ = engine.optimizers
        yield from _select_rates(basic_optimizer.param_groups)
        weights = dict(enumerate(engine.list_updated_tensors()))
        for index, kind in choose_arrays(weights, ReadingKind.WEIGHT, MAJOR_ARRAYS).items():
            yield f"/master weights {index}", kind, weights[index]

    return select


def _select_rates(groups: Sequence[dict[str, Any]]) -> SelectedLeaves:
    for index in pick_evenly(range(len(groups)), NUMBERS):
        rate = groups[index].get("lr")
        if is_number(rate) or isinstance(rate, torch.Tensor):
            yield f"/lr of group {index}" if index else "/lr", ReadingKind.RATE, rate
