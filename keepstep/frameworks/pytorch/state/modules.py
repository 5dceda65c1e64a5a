"""Reads the state of an ordinary torch module quickly, and restores it into the tensors that the
module has.

A "span" is the device and the address range of a tensor's memory. A "node" is the saved form of a
sharded tensor or of a tensor subclass. "Live" tensors are those that the module has now.
"""

from __future__ import annotations

import sys
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from keepstep.frameworks.pytorch.state.placement import DevicePlacement, restore_placement
from keepstep.frameworks.pytorch.state.sharded import fit_module, read_into
from keepstep.patches.pytorch import DIRECT_RESTORE
from keepstep.state.arrays import memory_span
from keepstep.state.in_place import write_in_place
from keepstep.state.saved_arrays import ReadBatch, load_tree
from keepstep.state.sequences import unpack_sequences
from keepstep.state.shards import is_sharded_node, is_subclass_node

_TORCH_STATE_DICT = torch.nn.Module.state_dict


def module_state(module: torch.nn.Module) -> dict[str, Any]:
    """Return the module's ``state_dict``, with the same tensors as ``_loadable_state``.

    If the module has torch's own method, we skip detaching them, which takes most of the time.
    """
    if getattr(module.state_dict, "__func__", None) is not _TORCH_STATE_DICT:
        return _loadable_state(module)
    with torch.no_grad():  # a hook may compute with them
        return dict(module.state_dict(keep_vars=True))


def _loadable_state(module: torch.nn.Module) -> dict[str, Any]:
    """Return ``module.state_dict()``, plus entries that it leaves out although ``load_state_dict``
    needs them, like a frozen backbone.
    """
    state: dict[str, Any] = module.state_dict()
    kind = type(module)
    has_own_state_dict = kind.state_dict is not _TORCH_STATE_DICT
    has_own_load = kind.load_state_dict is not torch.nn.Module.load_state_dict
    if not has_own_state_dict or has_own_load:  # then the two methods should fit each other
        return state
    # The class overrides only ``state_dict``, so torch's loader still expects all entries. Add the
    # missing ones, unless the override has also added or renamed keys.
    whole: dict[str, Any] = _TORCH_STATE_DICT(module)
    return whole | state if state.keys() < whole.keys() else state


def weight_names(module: torch.nn.Module) -> frozenset[str]:
    """Return the keys of the module's state that are parameters or buffers.

    We recognize them by their memory, because a wrapper may have renamed them.
    """
    weight_spans = _list_weight_spans(module)
    tensors = {
        key: value for key, value in module_state(module).items() if isinstance(value, torch.Tensor)
    }
    return frozenset(
        key
        for key, tensor in tensors.items()
        if is_lazy(tensor) or memory_span(tensor) in weight_spans
    )


def load_module(
    module: torch.nn.Module, state: dict[str, Any], places: DevicePlacement, device: torch.device
) -> None:
    """Load saved state into a module, through its ``load_state_dict``.

    To avoid a second copy of the model, we first read most weights straight into the live tensors.
    ``load_state_dict`` still gets all entries in their saved order, so its hooks and checks run.
    ``places`` says which tensors other than weights go back to ``device``.
    """
    live = _loadable_state(module)
    filled = _read_weights_in_place(module, state, live)
    saved_order = list(state)
    state = {key: value for key, value in state.items() if key not in filled}
    # Shards and tensor subclasses take their layout and device from the live tensor.
    nodes = {
        key: value
        for key, value in state.items()
        if isinstance(live.get(key), torch.Tensor) and _is_node(value)
    }
    others = restore_placement(
        {key: value for key, value in state.items() if key not in nodes}, places, device
    )
    # Convert the other entries to the layout of the live tensors, read their arrays, and rebuild
    # the lists that were saved in packed form.
    loaded = unpack_sequences(load_tree(fit_module(state | others, live))) | filled
    # The filled tensors cost nothing here, because torch skips the copy of a tensor to itself.
    module.load_state_dict({key: loaded[key] for key in saved_order})
    for key, node in nodes.items():
        if is_subclass_node(node):
            # ``load_state_dict`` has used the subclass's own ``copy_``, which may round. So copy
            # the exact bits again.
            write_in_place(live[key], loaded[key])
    # A metric of torchmetrics keeps the tensors that it is given, even if they are on the CPU.
    _move_metrics(module)


def _read_weights_in_place(
    module: torch.nn.Module, state: dict[str, Any], live: dict[str, Any]
) -> dict[str, torch.Tensor]:
    """Read saved weights straight into the ``live`` tensors where that is safe. Return those."""
    # It is safe for the weights that only torch's own code loads. Finding them relies on private
    # attributes of torch. If that fails or is turned off, ``attempt`` returns None, and we read
    # nothing in place.
    direct_spans = DIRECT_RESTORE.attempt(_find_direct_spans, module) or ()
    filled = {}
    with ReadBatch() as reads:
        for key, saved in state.items():
            target = live.get(key)
            if not isinstance(target, torch.Tensor) or is_lazy(target):
                continue
            if memory_span(target) in direct_spans and read_into(reads, key, saved, target):
                filled[key] = target
    return filled


def _list_weight_spans(module: torch.nn.Module) -> set[Any]:
    """Return the ``memory_span`` of each of the module's parameters and buffers."""
    return {
        memory_span(tensor)
        for tensor in (*module.parameters(), *module.buffers())
        if not is_lazy(tensor)
    }


def _find_direct_spans(module: torch.nn.Module) -> set[Any]:
    """Return the spans of the weights that may get their saved values before
    ``load_state_dict``.
    """
    DIRECT_RESTORE.check(Module=module)
    return _list_weight_spans(module) - _find_custom_spans(module) - {None}


def _find_custom_spans(module: torch.nn.Module) -> set[Any]:
    """Return the spans of the weights that other code than torch's may load.

    Such code may change the live weights before it reads the saved ones. So the two must not be the
    same tensors. If a module has a custom loader or hook, that applies to all weights below it.
    """
    hooks = (
        *module._load_state_dict_pre_hooks.values(),
        *module._load_state_dict_post_hooks.values(),
    )
    python_modules = [
        getattr(function, "__module__", None) or ""
        for function in (module.load_state_dict, module._load_from_state_dict, *hooks)
    ]
    if all(name.startswith(("torch.nn.", "torch.distributed.")) for name in python_modules):
        return {each for child in module.children() for each in _find_custom_spans(child)}
    return _list_weight_spans(module)


def _is_node(value: Any) -> bool:
    return is_sharded_node(value) or is_subclass_node(value)


def _move_metrics(module: torch.nn.Module) -> None:
    """Move the state of torchmetrics to its device, if it was saved on a CPU.

    A metric keeps the tensors that it is given.
    """
    metric_class: Any = getattr(sys.modules.get("torchmetrics"), "Metric", ())
    for metric in module.modules():
        if isinstance(metric, metric_class) and metric.device.type != "cpu":
            metric.to(metric.device)
