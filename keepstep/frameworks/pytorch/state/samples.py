"""Chooses what a sketch samples of a module or an optimizer.

Their ``state_dict`` would take too long at every step.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from keepstep.frameworks.pytorch.state.deepspeed import DeepSpeedState
from keepstep.frameworks.pytorch.wrappers import unwrap_module
from keepstep.state.arrays import is_number, local_size
from keepstep.verification.selection import (
    MAJOR_ARRAYS,
    MINOR_ARRAYS,
    NUMBERS,
    choose_arrays,
    pick_evenly,
)
from keepstep.verification.sketch import LeafSelector, ReadingKind, SelectedLeaves


def choose_from_module(module: torch.nn.Module) -> LeafSelector:
    """Choose a few trained weights, and a few frozen weights or buffers."""
    trained = {}
    others = []
    for prefix, owner in unwrap_module(module).named_modules():
        for key, tensor in (*owner._parameters.items(), *owner._buffers.items()):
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
                others.append(path)
    chosen = choose_arrays(trained, ReadingKind.WEIGHT) | dict.fromkeys(
        pick_evenly(others, MINOR_ARRAYS), ReadingKind.ARRAY
    )
    getters = [(f"/{path}", kind, attrgetter(path)) for path, kind in chosen.items()]

    def select(part: Any) -> SelectedLeaves:
        inner = unwrap_module(part)
        return [(path, kind, get(inner)) for path, kind, get in getters]

    return select


def choose_from_optimizer(optimizer: Any) -> LeafSelector:
    """Choose the rates, and the first state of two matrices.

    A momentum shows another batch far more clearly than the weights do.
    """
    groups = enumerate(optimizer.param_groups)
    params = {
        (i, j): param
        for i, group in groups
        for j, param in enumerate(group["params"])
        if optimizer.state.get(param)
    }
    places = [
        place
        for place, kind in choose_arrays(params, ReadingKind.ARRAY).items()
        if kind is ReadingKind.ARRAY
    ]
    if len(places) == MAJOR_ARRAYS:
        places = places[1:-1]  # a batch touches few rows of an embedding or a head

    def select(part: Any) -> SelectedLeaves:
        yield from _select_rates(part.param_groups)
        for group, index in places:
            for key, value in part.state.get(part.param_groups[group]["params"][index], {}).items():
                if isinstance(value, torch.Tensor) and value.ndim and value.is_floating_point():
                    yield f"/{key} of parameter {index} in group {group}", ReadingKind.WEIGHT, value
                    break

    return select


def choose_from_engine(engine: DeepSpeedState) -> LeafSelector:
    def select(_: Any) -> SelectedLeaves:
        yield from _select_rates(engine.optimizers[1].param_groups)
        weights = dict(enumerate(engine.list_updated()))
        for index, kind in choose_arrays(weights, ReadingKind.WEIGHT, MAJOR_ARRAYS).items():
            yield f"/master weights {index}", kind, weights[index]

    return select


def _select_rates(groups: Sequence[dict[str, Any]]) -> SelectedLeaves:
    for index in pick_evenly(range(len(groups)), NUMBERS):
        rate = groups[index].get("lr")
        if is_number(rate) or isinstance(rate, torch.Tensor):
            yield f"/lr of group {index}" if index else "/lr", ReadingKind.RATE, rate
