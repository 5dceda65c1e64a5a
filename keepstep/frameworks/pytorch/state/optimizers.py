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


def load_optimizer(
    optimizer: torch.optim.Optimizer, state: dict[str, Any], replaced: Collection[str] = ()
) -> None:
    """Load a saved ``state_dict`` into an optimizer, with shards converted to the current layout.

    We read into the optimizer's own tensors, except at the paths in ``replaced``. Training had put
    other tensors there, and something may still use the original ones. Raises StateError and
    ValueError.
    """
    # Of a ZeroRedundancyOptimizer, load only this rank's share, into its inner optimizer.
    if is_zero_optimizer(optimizer):
        state = localize_zero_state(optimizer, state)
        optimizer = optimizer.optim
    # A ``state_dict`` names each parameter by an id, in the order of the groups.
    param_ids = [param_id for group in state["param_groups"] for param_id in group["params"]]
    params = list_parameters(optimizer)
    param_states = _read_parameter_states(optimizer, state["state"], param_ids, params, replaced)
    groups = [
        _adapt_group(saved, live)
        for saved, live in zip(state["param_groups"], optimizer.param_groups, strict=False)
    ]
    groups += state["param_groups"][len(groups) :]  # torch reports it if there are too many
    optimizer.load_state_dict(state | {"state": param_states, "param_groups": groups})

    # torch has cast the tensors to their parameter's type, which may lose bits. Undo that.
    for param_id, param in zip(param_ids, params, strict=True):
        for key, saved in param_states.get(param_id, {}).items():
            loaded = optimizer.state[param].get(key)
            if (
                isinstance(saved, torch.Tensor)
                and isinstance(loaded, torch.Tensor)
                and loaded.dtype != saved.dtype
            ):
                optimizer.state[param][key] = saved.to(loaded.device)


def _read_parameter_states(
    optimizer: torch.optim.Optimizer,
    saved_states: dict[Any, Any],
    param_ids: list[Any],
    params: list[torch.Tensor],
    replaced: Collection[str],
) -> Any:
    """Read the "state" entry of a saved ``state_dict``, into the optimizer's tensors if possible.

    ``param_ids`` has the saved id of each of the ``params``. The tensors at the ``replaced`` paths
    must not be overwritten, because something else may use them.
    """
    # An optimizer with its own way of loading may keep its state on the CPU.
    keeps_state_on_device = type(optimizer).load_state_dict is torch.optim.Optimizer.load_state_dict
    states = dict(saved_states)
    with ReadBatch() as reads:
        for index, (param_id, param) in enumerate(zip(param_ids, params, strict=False)):
            if param_id not in states:
                continue
            reusable = {
                key: value
                for key, value in optimizer.state.get(param, {}).items()
                if format_path(("state", index, key)) not in replaced
            }
            states[param_id] = {
                key: _restore_value(
                    reads,
                    f"{param_id}/{key}",
                    saved,
                    param,
                    live=reusable.get(key),
                    # torch usually keeps the step count on the CPU.
                    upload=keeps_state_on_device and key != "step",
                )
                for key, saved in states[param_id].items()
            }
    # Read whatever is still only a reference into the snapshot.
    return load_tree(states)


def _restore_value(
    reads: ReadBatch, path: str, saved: Any, param: torch.Tensor, live: Any, upload: bool
) -> Any:
    """Return one saved value of a parameter's optimizer state. ``reads`` may fill it only later.

    We reuse ``live``, the optimizer's current value, if it fits. torch then has nothing to upload.
    If there is none, ``upload`` says whether to allocate the new tensor on the parameter's device.
    """
    # The fast path reads straight into the final tensor.
    target = allocate_tensor(saved, param, upload) if live is None else live
    if read_into(reads, path, saved, target):
        return target
    # A scalar, such as the step count, has no layout to adapt, so it can join the batch too.
    is_scalar_tensor = (
        isinstance(saved, SavedArray) and saved.spec.kind == "torch" and not saved.shape
    )
    if live is None and is_scalar_tensor:
        return reads.read_into_new(saved)
    # The slow path reads the value now, and converts it to the parameter's sharding.
    value = fit_layout(path, saved, param)
    if live is not None and write_in_place(live, value):
        return live
    # Fused optimizers need the state to have its parameter's strides, such as channels_last.
    return match_strides(param, value)


def _adapt_group(saved: dict[str, Any], live: dict[str, Any]) -> dict[str, Any]:
    """Return a saved parameter group, with its option ``capturable`` adapted to the live group.

    Only accelerators support that option, and the state may come from another kind of device. So it
    stays on if the live group has it on, and a saved True is dropped if all parameters are on the
    CPU now.
    """
    if "capturable" not in saved or "capturable" not in live:
        return saved
    return saved | {
        "capturable": live["capturable"]
        or (saved["capturable"] and not all(param.is_cpu for param in live["params"]))
    }
