"""Reads the state of an ordinary torch module, and restores it into the module's live tensors.

A snapshot also has the flags ``requires_grad`` that training has changed, which a ``state_dict``
lacks. For the others, the script's values count.

A restart runs the script from the top, so it can restore only what exists there. The structure of
the parts shows when they no longer match.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from keepstep.frameworks.pytorch.state.extra_state import is_extra_state
from keepstep.frameworks.pytorch.state.placement import DevicePlacement, restore_placement
from keepstep.frameworks.pytorch.state.sharded import fit_module, read_into
from keepstep.frameworks.pytorch.wrappers import unwrap_module
from keepstep.patches.pytorch import DIRECT_RESTORE
from keepstep.state.arrays import memory_span
from keepstep.state.in_place import write_in_place
from keepstep.state.parts import unpack_sequences
from keepstep.state.saved_arrays import ReadBatch, load_tree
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
    # A wrapper may use the name ``buffers`` for something else.
    return {
        memory_span(tensor)
        for tensor in (*module.parameters(), *torch.nn.Module.buffers(module))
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


PartStructure = dict[str, dict[str, Any]]  # part -> item -> its size, or None if not known yet


class RequiresGradTracker:
    """Saves and restores ``requires_grad`` of the parameters whose flag has changed in training."""

    def __init__(
        self, parts: Mapping[str, Any], earlier: RequiresGradTracker | None = None
    ) -> None:
        """Remember each parameter's flag as (name, parameter, flag), by the name of its part.

        If ``run.step`` has replaced parts, ``earlier`` is the previous tracker, and its flags stay.
        """
        earlier_flags: dict[int, bool] = {}
        if earlier:
            for flags in earlier._initial_flags.values():
                earlier_flags.update((id(param), flag) for _, param, flag in flags)
        self._initial_flags: dict[str, list[tuple[str, torch.nn.Parameter, bool]]] = {
            name: [
                (key, param, earlier_flags.get(id(param), param.requires_grad))
                for key, param in unwrap_module(part).named_parameters()
            ]
            for name, part in parts.items()
            if isinstance(part, torch.nn.Module)
        }

    def parameters(self) -> list[torch.nn.Parameter]:
        """Return all parameters that the modules had at first, frozen or not."""
        return [param for initial in self._initial_flags.values() for _, param, _ in initial]

    def state(self) -> dict[str, dict[str, bool]]:
        """Return the flags that differ from the initial ones, by part and parameter."""
        changed = {
            name: {
                key: param.requires_grad
                for key, param, initial_flag in initial
                if param.requires_grad is not initial_flag
            }
            for name, initial in self._initial_flags.items()
        }
        return {name: flags for name, flags in changed.items() if flags}

    def apply(self, saved: Mapping[str, Mapping[str, bool]]) -> None:
        for name, changed in saved.items():
            for key, param, _ in self._initial_flags.get(name, ()):
                if key in changed:
                    param.requires_grad_(changed[key])


def module_structure(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the shape of each entry of a ``state_dict``.

    That of a lazy weight is None. So is that of extra state, which loads at any size.
    """
    return {
        key: None if is_lazy(value) or is_extra_state(key) else tuple(getattr(value, "shape", ()))
        for key, value in state.items()
    }


def optimizer_structure(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    return {
        f"parameter group {i}": len(group["params"])
        for i, group in enumerate(optimizer.param_groups)
    }
