"""Restores an optimizer with every bit, into the tensors that it has, and without a second copy of
its state on the device.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import torch

from keepstep.frameworks.pytorch.state.sharded import (
    allocate_tensor,
    fit_layout,
    is_zero_optimizer,
    list_parameters,
    localize_zero_state,
    match_strides,
    read_into,
)
from keepstep.state.in_place import format_path, write_in_place
from keepstep.state.saved_arrays import ReadBatch, SavedArray, load_tree


def load_optimizer(optimizer: Any, state: dict[str, Any], replaced: Collection[str] = ()) -> None:
    """Convert shards to the current layout.

    ``replaced``: see ``OriginalArrays``. Raises StateError, ValueError.
    """
    if is_zero_optimizer(optimizer):
        optimizer, state = optimizer.optim, localize_zero_state(optimizer, state)
    # Another one may keep its state on the CPU.
    uploads = type(optimizer).load_state_dict is torch.optim.Optimizer.load_state_dict
    places = [place for group in state["param_groups"] for place in group["params"]]
    entries = dict(state["state"])
    params = list_parameters(optimizer)
    with ReadBatch() as reads:
        for i, (place, param) in enumerate(zip(places, params, strict=False)):
            if place in entries:
                live = {
                    key: old
                    for key, old in optimizer.state.get(param, {}).items()
                    if format_path(("state", i, key)) not in replaced
                }
                entries[place] = {
                    key: _restore_value(
                        reads,
                        f"{place}/{key}",
                        value,
                        param,
                        live.get(key),
                        uploads and key != "step",
                    )
                    for key, value in entries[place].items()
                }
    entries = load_tree(entries)
    groups = [
        _adapt_group(*pair)
        for pair in zip(state["param_groups"], optimizer.param_groups, strict=False)
    ]
    optimizer.load_state_dict(
        state | {"state": entries, "param_groups": groups + state["param_groups"][len(groups) :]}
    )
    for place, param in zip(places, params, strict=True):
        for key, value in entries.get(place, {}).items():
            now = optimizer.state[param].get(key)
            if (
                isinstance(value, torch.Tensor)
                and isinstance(now, torch.Tensor)
                and now.dtype != value.dtype
            ):
                # torch has cast it to the parameter's type, which may lose bits.
                optimizer.state[param][key] = value.to(now.device)


def _restore_value(
    reads: ReadBatch, path: str, saved: Any, param: torch.Tensor, live: Any, upload: bool
) -> Any:
    """Return ``live`` if it can take the saved value. torch then has nothing to upload."""
    target = allocate_tensor(saved, param, upload) if live is None else live
    if read_into(reads, path, saved, target):
        return target
    if (
        live is None
        and isinstance(saved, SavedArray)
        and saved.spec.kind == "torch"
        and not saved.shape
    ):
        return reads.new(saved)
    value = fit_layout(path, saved, param)
    return live if live is not None and write_in_place(live, value) else match_strides(param, value)


def _adapt_group(saved: dict[str, Any], live: dict[str, Any]) -> dict[str, Any]:
    """Adapt ``capturable``, which only accelerators support, because the state may come from
    another kind of device.
    """
    if "capturable" not in saved or "capturable" not in live:
        return saved
    return saved | {
        "capturable": live["capturable"]
        or (saved["capturable"] and not all(param.is_cpu for param in live["params"]))
    }
