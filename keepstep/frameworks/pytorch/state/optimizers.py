"""Restores an optimizer with every bit, and then applies the settings that the script has changed.

The state goes into the tensors that the optimizer has, without a second copy on the device.

A changed learning rate scales the current one, so the schedule goes on from its position. See
``keepstep.state.hyperparameters``, and ``schedules`` for a scheduler's settings.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import nullcontext
from dataclasses import replace
from functools import cached_property
from typing import Any

import torch
from torch.optim import Optimizer, RMSprop

from keepstep.frameworks.pytorch.state.composites import is_dcp_holder
from keepstep.frameworks.pytorch.state.schedules import BuiltSchedule, assign_setting
from keepstep.frameworks.pytorch.state.sharded import (
    allocate_tensor,
    fit_layout,
    is_zero_optimizer,
    list_parameters,
    localize_zero_state,
    match_strides,
    read_into,
)
from keepstep.state.hyperparameters import (
    HyperparameterChange,
    PartHyperparameters,
    describe_rate_change,
    rescale_rate,
    to_plain_value,
)
from keepstep.state.in_place import format_path, iter_leaves, write_in_place
from keepstep.state.saved_arrays import ReadBatch, SavedArray, load_tree

# The optimizers of these libraries, and their wrappers, make the same update on each rank.
REPLICATING_LIBRARIES = (
    *("torch.", "torchao.", "bitsandbytes.", "timm.", "transformers."),
    *("accelerate.", "lightning.", "lightning_fabric.", "pytorch_lightning."),
)


def is_replicating(optimizer: Optimizer) -> bool:
    """Return whether equal gradients give it the same state on all ranks.

    An unknown one may divide its state among the ranks, as the reference Muon does. Then each rank
    lacks a part of it. Each saves its own, and a resize works if those turn out to be equal.
    """
    steps = [vars(kind)["step"] for kind in type(optimizer).__mro__ if "step" in vars(kind)]
    wrapped = [value for value in vars(optimizer).values() if isinstance(value, Optimizer)]
    is_known = all(str(step.__module__).startswith(REPLICATING_LIBRARIES) for step in steps)
    return (is_known or _has_whole_state(optimizer)) and all(map(is_replicating, wrapped))


def _has_whole_state(optimizer: Optimizer) -> bool:
    """Return whether it has a tensor of full size for each parameter that it trains."""
    states = optimizer.state
    return all(
        param.shape in [getattr(each, "shape", None) for each in states.get(param, {}).values()]
        for param in list_parameters(optimizer)
        if param.requires_grad
    )


class _ParameterIds(list[Any]):
    """A group's ids. torch searches them for each tensor, which takes quadratic time in a list."""

    @cached_property
    def _members(self) -> frozenset[Any]:
        return frozenset(self)

    def __contains__(self, param_id: object) -> bool:
        return param_id in self._members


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
        _adapt_group(saved, live) | {"params": _ParameterIds(saved["params"])}
        for saved, live in zip(state["param_groups"], optimizer.param_groups, strict=False)
    ]
    groups += state["param_groups"][len(groups) :]  # torch reports it if there are too many
    # Without this, torch casts the tensors to their parameter's type, and warns of that.
    with getattr(torch.optim, "preserve_state_dtype_on_load", nullcontext)():
        optimizer.load_state_dict(state | {"state": param_states, "param_groups": groups})
    _undo_casts(optimizer, dict(zip(param_ids, params, strict=True)), param_states)


def _undo_casts(optimizer: Optimizer, params: dict[Any, torch.Tensor], saved_states: Any) -> None:
    """Put back the saved tensors that loading has cast, as torch does before 2.16.

    An optimizer may also keep 16 bits on purpose, and export 32. Its ``state_dict`` shows that.
    """
    cast = [
        (param_id, key, saved)
        for param_id, param in params.items()
        for key, saved in saved_states.get(param_id, {}).items()
        if _has_other_dtype(optimizer.state[param].get(key), saved)
    ]
    exported = optimizer.state_dict()["state"] if cast else {}
    for param_id, key, saved in cast:
        if _has_other_dtype(exported.get(param_id, {}).get(key), saved):
            live = optimizer.state[params[param_id]]
            live[key] = saved.to(live[key].device)


def _has_other_dtype(value: Any, saved: Any) -> bool:
    return torch.is_tensor(value) and torch.is_tensor(saved) and value.dtype != saved.dtype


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


NEEDS_STATE = "not applied, because the saved optimizer has no state for it"
_RATE_KEYS = ("lr", "initial_lr")
_NON_SETTING_KEYS = frozenset(
    {"params", "param_names", "foreach", "fused", "capturable", "differentiable"}
)
_BASE_RATE_ATTRIBUTES = ("base_lrs", "base_values")  # of torch's schedulers, and of timm's


class TorchHyperparameters(PartHyperparameters):
    """Applies changed settings to the optimizers that are parts, or attributes of a part."""

    def __init__(self, parts: Mapping[str, Any]) -> None:
        super().__init__()
        self._settings: dict[str, OptimizerSettings] = {}
        self.follow(parts)

    def follow(self, parts: Mapping[str, Any]) -> None:
        """Record the settings of each optimizer that is new."""
        super().follow(parts)
        objects = _list_parts_and_attributes(parts)
        for name, optimizer in objects.items():
            known = self._settings.get(name)
            if not isinstance(optimizer, Optimizer) or (known and known.optimizer is optimizer):
                continue
            schedulers = {key: each for key, each in objects.items() if _schedules(each, optimizer)}
            self._settings[name] = OptimizerSettings(name, optimizer, schedulers)

    def optimizers(self) -> dict[str, Any]:
        return {name: settings.record for name, settings in self._settings.items()}

    def merge_optimizers(
        self, parts: dict[str, Any], old: dict[str, Any]
    ) -> tuple[dict[str, Any], list[HyperparameterChange]]:
        changes = []
        for name, settings in self._settings.items():
            if name in old:
                changes += settings.merge(old[name], self.is_other_job)
        return parts, changes


class OptimizerSettings:
    """An optimizer and its schedulers. Create it before the restore.

    ``record`` has their settings as the script made them, for a later script to compare with.
    """

    def __init__(self, name: str, optimizer: Optimizer, schedulers: dict[str, Any]) -> None:
        self.optimizer = optimizer
        self._name = name
        self._schedules = {
            key: BuiltSchedule(key, scheduler, optimizer) for key, scheduler in schedulers.items()
        }
        self.record: dict[str, Any] = {
            "groups": [_read_group(group) for group in optimizer.param_groups],
            "states": {key: schedule.record for key, schedule in self._schedules.items()},
            "stepped": _has_stepped(optimizer),
        }

    def merge(self, old: dict[str, Any], is_other_job: bool) -> list[HyperparameterChange]:
        """Apply to the restored optimizer what has changed since the record ``old``.

        Return the changes. ``is_other_job``: another job has saved the state.
        """
        # An optimizer that has stepped before ``run.restore`` may come from the script's own
        # checkpoint. That is a newer one at each restart, so a difference is not the user's change.
        if not is_other_job and (old["stepped"] or self.record["stepped"]):
            return []
        changes: list[HyperparameterChange] = []
        groups = zip(old["groups"], self.record["groups"], strict=False)
        for index, (old_group, new_group) in enumerate(groups):
            changes += self._scale_rate(index, _base_rate(old_group), _base_rate(new_group))
            changes += self._apply_options(index, old_group, new_group)
        # Within a job, only a resize can change a schedule's settings, and the saved ones stay.
        for name, schedule in self._schedules.items() if is_other_job else ():
            changes += schedule.merge(old["states"].get(name, {}), len(self._schedules) == 1)
        # Groups with the same change share an entry.
        return list({str(change): change for change in changes}.values())

    def _scale_rate(self, index: int, old: Any, new: Any) -> list[HyperparameterChange]:
        """Scale the rate of a group by new / old, and the copies that its schedulers keep."""
        group = self.optimizer.param_groups[index]
        # Adafactor may have no rate.
        if None in (old, new) or new in (old, _base_rate(group)):
            return []
        places: list[tuple[Any, Any]] = [(group, key) for key in _RATE_KEYS if key in group]
        for schedule in self._schedules.values():
            places += [(rates, index) for rates in _list_rate_copies(schedule.scheduler)]
        # Read all before writing any, because they may be the same tensor.
        values = [rescale_rate(old, new, to_plain_value(rates[key])) for rates, key in places]
        for (rates, key), value in zip(places, values, strict=True):
            assign_setting(rates, key, value)
        return [describe_rate_change(f"{self._name}.lr", old, new, to_plain_value(group["lr"]))]

    def _apply_options(
        self, index: int, old: dict[str, Any], new: dict[str, Any]
    ) -> Iterator[HyperparameterChange]:
        """Give a group its changed settings other than the rate, and yield each change."""
        group = self.optimizer.param_groups[index]
        for key, value in new.items():
            if key in _RATE_KEYS or value in (old.get(key, value), to_plain_value(group.get(key))):
                continue
            change = HyperparameterChange(f"{self._name}.{key}", old[key], value)
            if not old[key] and self._needs_state(key):
                yield replace(change, note=NEEDS_STATE)
            else:
                assign_setting(group, key, value)
                yield change

    def _needs_state(self, key: str) -> bool:
        """Return whether this setting needs tensors that the optimizer lacks while it is off."""
        return key in ("amsgrad", "centered") or (
            key == "momentum" and isinstance(self.optimizer, RMSprop)
        )


def _read_group(group: dict[str, Any]) -> Any:
    return {
        key: to_plain_value(value) for key, value in group.items() if key not in _NON_SETTING_KEYS
    }


def _base_rate(group: dict[str, Any]) -> Any:
    """Return a group's rate before any schedule, or None if it has none."""
    return to_plain_value(group.get("initial_lr", group.get("lr")))


def _list_rate_copies(scheduler: Any) -> Iterator[list[Any]]:
    """Yield the lists in which a scheduler and its members keep one rate for each group."""
    for attribute in (*_BASE_RATE_ATTRIBUTES, "_last_lr"):
        rates = vars(scheduler).get(attribute)
        if type(rates) is list and len(rates) == len(scheduler.optimizer.param_groups):
            yield rates
    for member in vars(scheduler).get("_schedulers", ()):
        yield from _list_rate_copies(member)


def _list_parts_and_attributes(parts: Mapping[str, Any]) -> dict[str, Any]:
    """Return by name the objects among which to look for optimizers and schedulers.

    These are the parts, the attributes of parts such as a DeepSpeed engine, and what the containers
    of a Stateful hold. An object with several names keeps only the first.
    """
    objects = dict(parts)
    for name, part in parts.items():
        if not isinstance(part, Optimizer):
            objects |= {
                f"{name}.{key}": value for key, value in getattr(part, "__dict__", {}).items()
            }
        for path, leaf in iter_leaves(vars(part), (name,)) if is_dcp_holder(part) else ():
            objects[".".join(map(str, path))] = leaf
    first_names: dict[int, str] = {}
    for name, value in objects.items():
        # An optimizer and its wrappers count as one.
        identity = id(value.param_groups if isinstance(value, Optimizer) else value)
        first_names.setdefault(identity, name)
    return {name: objects[name] for name in first_names.values()}


def _schedules(value: Any, optimizer: Optimizer) -> bool:
    """Return whether it is a scheduler of the optimizer. Those of timm have another base class."""
    held = getattr(value, "__dict__", {}).get("optimizer")
    return (
        isinstance(held, Optimizer)
        and held.param_groups is optimizer.param_groups  # it may be a wrapper
        and not isinstance(value, Optimizer | torch.nn.Module)
    )


def _has_stepped(optimizer: Optimizer) -> bool:
    """Return whether the optimizer has state whose step count is above 0, or is missing."""
    return any(
        not isinstance(entry, dict) or entry.get("step", 1) > 0
        for entry in getattr(optimizer, "state", {}).values()
    )
