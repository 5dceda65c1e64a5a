"""Reads the state of an ordinary torch module quickly, and restores it into the tensors that the module has."""

from __future__ import annotations

import sys
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from keepstep.frameworks.arrays import span
from keepstep.frameworks.in_place import write
from keepstep.frameworks.pytorch.placing import Places, placed
from keepstep.frameworks.pytorch.sharded import fit_module, read_into
from keepstep.snapshot.saved_arrays import Reads, loaded
from keepstep.snapshot.shards import is_sharded, is_subclass


def module_state(module: torch.nn.Module) -> dict[str, Any]:
    """Return the same tensors as ``_loadable_state``, in a third of the time."""
    state: dict[str, Any] = {}
    return state if _collect(module, "", state) else _loadable_state(module)


def _loadable_state(module: torch.nn.Module) -> dict[str, Any]:
    """Return ``module.state_dict()``, plus entries that it leaves out although ``load_state_dict`` needs them, like a frozen backbone."""
    state: dict[str, Any] = module.state_dict()
    kind = type(module)
    if kind.state_dict is _STATE_DICT or kind.load_state_dict is not torch.nn.Module.load_state_dict:
        return state
    whole: dict[str, Any] = _STATE_DICT(module)
    return whole | state if state.keys() < whole.keys() else state


def weight_names(module: torch.nn.Module) -> frozenset[str]:
    """Return the keys of the module's state that are parameters or buffers. A wrapper may have renamed them."""
    weights = _spans(module)
    tensors = {key: value for key, value in module_state(module).items() if isinstance(value, torch.Tensor)}
    return frozenset(key for key, tensor in tensors.items() if is_lazy(tensor) or span(tensor) in weights)


def load_module(module: torch.nn.Module, state: dict[str, Any], places: Places, device: torch.device) -> None:
    live, direct = _loadable_state(module), _spans(module) - _customized(module) - {None}
    with Reads() as reads:
        known = (key for key in state if isinstance(live.get(key), torch.Tensor) and not is_lazy(live[key]) and span(live[key]) in direct)
        done = {key: live[key] for key in known if read_into(reads, key, state[key], live[key])}
    order, state = list(state), {key: value for key, value in state.items() if key not in done}
    weights = {key: value for key, value in state.items() if isinstance(live.get(key), torch.Tensor) and _is_node(value)}
    others = placed({key: value for key, value in state.items() if key not in weights}, places, device)
    fitted = loaded(fit_module(state | others, live)) | done
    module.load_state_dict({key: fitted[key] for key in order})  # torch skips the copy of a tensor to itself
    for key in filter(lambda key: is_subclass(state[key]), weights):
        write(live[key], fitted[key])  # the subclass's own copy_ may round
    _move_metrics(module)


def _spans(module: torch.nn.Module) -> set[Any]:
    return {span(tensor) for tensor in (*module.parameters(), *module.buffers()) if not is_lazy(tensor)}


def _customized(module: torch.nn.Module) -> set[Any]:
    """Return the spans of the weights that other code than torch's may load. Such code may change them before it reads its argument."""
    hooks = (*module._load_state_dict_pre_hooks.values(), *module._load_state_dict_post_hooks.values())
    homes = [getattr(code, "__module__", None) or "" for code in (module.load_state_dict, module._load_from_state_dict, *hooks)]
    if all(home.startswith(("torch.nn.", "torch.distributed.")) for home in homes):
        return {each for child in module.children() for each in _customized(child)}
    return _spans(module)


def _is_node(value: Any) -> bool:
    return is_sharded(value) or is_subclass(value)


def _move_metrics(module: torch.nn.Module) -> None:
    """Move the state of torchmetrics to its device, if it was saved on a CPU. A metric keeps the tensors that it is given."""
    kind: Any = getattr(sys.modules.get("torchmetrics"), "Metric", ())
    for metric in module.modules():
        if isinstance(metric, kind) and metric.device.type != "cpu":
            metric.to(metric.device)


def _collect(module: torch.nn.Module, prefix: str, state: dict[str, Any]) -> bool:
    """Collect tensors as torch.nn.Module.state_dict does. Return False if the module customizes its state_dict."""
    kind, fields = type(module), module.__dict__
    if (
        kind.state_dict is not _STATE_DICT
        or kind._save_to_state_dict is not _SAVE_TO_STATE_DICT
        or kind.get_extra_state is not _GET_EXTRA_STATE
        or "state_dict" in fields
        or "_save_to_state_dict" in fields
        or fields["_state_dict_hooks"]
        or not all(getattr(hook, "__module__", None) == _RESHARDS for hook in fields["_state_dict_pre_hooks"].values())
    ):
        return False
    for hook in fields["_state_dict_pre_hooks"].values():
        hook(module, prefix, False)
    for name, parameter in fields["_parameters"].items():
        if parameter is not None:
            state[prefix + name] = parameter
    passing = fields["_non_persistent_buffers_set"]
    for name, buffer in fields["_buffers"].items():
        if buffer is not None and name not in passing:
            state[prefix + name] = buffer
    children = fields["_modules"]
    return not children or all(child is None or _collect(child, f"{prefix}{name}.", state) for name, child in children.items())


_RESHARDS = "torch.distributed.fsdp._fully_shard._fsdp_param_group"  # its hook only puts the shards back into their modules
_STATE_DICT = torch.nn.Module.state_dict
_SAVE_TO_STATE_DICT = torch.nn.Module._save_to_state_dict
_GET_EXTRA_STATE = torch.nn.Module.get_extra_state
