"""Reads the state of an ordinary torch module quickly, and restores it into the tensors that the
module has.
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

_STATE_DICT = torch.nn.Module.state_dict


def module_state(module: torch.nn.Module) -> dict[str, Any]:
    """Return the same tensors as ``_loadable_state``.

    If it can, it does not detach them, which takes most of the time.
    """
    if getattr(module.state_dict, "__func__", None) is not _STATE_DICT:
        return _loadable_state(module)
    with torch.no_grad():  # a hook may compute with them
        return dict(module.state_dict(keep_vars=True))


def _loadable_state(module: torch.nn.Module) -> dict[str, Any]:
    """Return ``module.state_dict()``, plus entries that it leaves out although ``load_state_dict``
    needs them, like a frozen backbone.
    """
    state: dict[str, Any] = module.state_dict()
    kind = type(module)
    if (
        kind.state_dict is _STATE_DICT
        or kind.load_state_dict is not torch.nn.Module.load_state_dict
    ):
        return state
    whole: dict[str, Any] = _STATE_DICT(module)
    return whole | state if state.keys() < whole.keys() else state


def weight_names(module: torch.nn.Module) -> frozenset[str]:
    """Return the keys of the module's state that are parameters or buffers.

    A wrapper may have renamed them.
    """
    weights = _spans(module)
    tensors = {
        key: value for key, value in module_state(module).items() if isinstance(value, torch.Tensor)
    }
    return frozenset(
        key for key, tensor in tensors.items() if is_lazy(tensor) or memory_span(tensor) in weights
    )


def load_module(
    module: torch.nn.Module, state: dict[str, Any], places: DevicePlacement, device: torch.device
) -> None:
    live = _loadable_state(module)
    direct = DIRECT_RESTORE.attempt(_find_direct_spans, module) or ()
    with ReadBatch() as reads:
        known = (
            key
            for key in state
            if isinstance(live.get(key), torch.Tensor)
            and not is_lazy(live[key])
            and memory_span(live[key]) in direct
        )
        done = {key: live[key] for key in known if read_into(reads, key, state[key], live[key])}
    order = list(state)
    state = {key: value for key, value in state.items() if key not in done}
    weights = {
        key: value
        for key, value in state.items()
        if isinstance(live.get(key), torch.Tensor) and _is_node(value)
    }
    others = restore_placement(
        {key: value for key, value in state.items() if key not in weights}, places, device
    )
    fitted = unpack_sequences(load_tree(fit_module(state | others, live))) | done
    # torch skips the copy of a tensor to itself.
    module.load_state_dict({key: fitted[key] for key in order})
    for key in filter(lambda key: is_subclass_node(state[key]), weights):
        write_in_place(live[key], fitted[key])  # the subclass's own copy_ may round
    _move_metrics(module)


def _spans(module: torch.nn.Module) -> set[Any]:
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
    return _spans(module) - _find_custom_spans(module) - {None}


def _find_custom_spans(module: torch.nn.Module) -> set[Any]:
    """Return the spans of the weights that other code than torch's may load.

    Such code may change them before it reads its argument.
    """
    hooks = (
        *module._load_state_dict_pre_hooks.values(),
        *module._load_state_dict_post_hooks.values(),
    )
    homes = [
        getattr(code, "__module__", None) or ""
        for code in (module.load_state_dict, module._load_from_state_dict, *hooks)
    ]
    if all(home.startswith(("torch.nn.", "torch.distributed.")) for home in homes):
        return {each for child in module.children() for each in _find_custom_spans(child)}
    return _spans(module)


def _is_node(value: Any) -> bool:
    return is_sharded_node(value) or is_subclass_node(value)


def _move_metrics(module: torch.nn.Module) -> None:
    """Move the state of torchmetrics to its device, if it was saved on a CPU.

    A metric keeps the tensors that it is given.
    """
    kind: Any = getattr(sys.modules.get("torchmetrics"), "Metric", ())
    for metric in module.modules():
        if isinstance(metric, kind) and metric.device.type != "cpu":
            metric.to(metric.device)
