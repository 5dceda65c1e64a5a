"""Carries changed settings of torch's optimizers and schedulers to the step that training has
reached.

See ``keepstep.state.hyperparameters``.
We run the script's new schedulers up to the saved position, so every kind of schedule gives the
rate that it would have given from the start. Running the old ones too shows by which factor a
plateau or the script has reduced the rate besides. That factor stays.
"""

from __future__ import annotations

import inspect
import math
import warnings
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch.optim import Optimizer, RMSprop
from torch.optim.lr_scheduler import LambdaLR, LRScheduler

from keepstep.frameworks.attributes.kinds import has_state_dict
from keepstep.state.elastic import copy_tree, trees_equal
from keepstep.state.hyperparameters import (
    HyperparameterChange,
    PartHyperparameters,
    find_changes,
    format_value,
    is_close,
    merge_changes,
    rescale_rate,
    to_plain_value,
)

OVERWRITTEN = "your script overwrote it after run.restore. To keep its schedule, set it before"
NEEDS_STATE = "not applied, because the saved optimizer has no state for it"
RATE_TOLERANCE = 1e-5  # relative; a rate may be a tensor of float32
ParamGroups = list[dict[str, Any]]
_NO_SETTINGS = frozenset(
    {"params", "param_names", "foreach", "fused", "capturable", "differentiable"}
)
# What schedulers read from a group.
_SCHEDULED = frozenset({"lr", "initial_lr", "max_lr", "min_lr", "base_momentum", "max_momentum"})
# Entries of a scheduler's state that count its progress, or that follow from the settings.
_DERIVED = frozenset(
    {
        "last_epoch",
        "_step_count",
        "_last_lr",
        "base_lrs",
        "T_cur",
        "T_i",
        "best",
        "mode_worse",
        "num_bad_epochs",
        "cooldown_counter",
    }
)


class TorchHyperparameters(PartHyperparameters):
    """Applies changed hyperparameters to restored optimizers and schedulers.

    It also finds those that are attributes of a part.
    """

    def __init__(self, parts: Mapping[str, Any]) -> None:
        super().__init__(parts)
        self._schedules: dict[str, OptimizerSchedule] = {}
        self.follow(parts)

    def has_arguments(self, part: Any) -> bool:
        return (
            super().has_arguments(part)
            and not isinstance(part, Optimizer | torch.nn.Module)
            and not _is_scheduler(part)
        )

    def follow(self, parts: Mapping[str, Any]) -> None:
        super().follow(parts)
        found = dict(parts)
        for name, part in parts.items():
            if not isinstance(part, Optimizer) and not _is_scheduler(part):
                found |= {
                    f"{name}.{key}": value for key, value in getattr(part, "__dict__", {}).items()
                }
        first_names = {_identity(value): name for name, value in reversed(found.items())}
        unique = {
            name: value for name, value in found.items() if first_names[_identity(value)] == name
        }
        schedulers = {name: value for name, value in unique.items() if _is_scheduler(value)}
        for name, optimizer in unique.items():
            if isinstance(optimizer, Optimizer):
                own = {
                    key: each
                    for key, each in schedulers.items()
                    if each.optimizer.param_groups is optimizer.param_groups
                }
                known = self._schedules.get(name)
                if known is None or (known.optimizer, known.schedulers) != (optimizer, own):
                    self._schedules[name] = OptimizerSchedule(name, optimizer, own)

    def optimizers(self) -> dict[str, Any]:
        return {name: schedule.record for name, schedule in self._schedules.items()}

    def merge_optimizers(
        self, parts: dict[str, Any], old: dict[str, Any]
    ) -> tuple[dict[str, Any], list[HyperparameterChange]]:
        changes = []
        for name, schedule in self._schedules.items():
            if name in old:
                found = schedule.merge(old[name], self.is_other_job, self.is_rebuilt)
                # Otherwise, a repeated step shows an overwritten rate.
                if found or (self.is_other_job and schedule.schedulers):
                    schedule.remember_rates()
                changes += found
        return parts, changes

    def find_overwritten(self) -> list[HyperparameterChange]:
        return [
            change
            for schedule in self._schedules.values()
            for change in schedule.find_overwritten()
        ]


class OptimizerSchedule:
    """An optimizer and its schedulers, with their settings as the script made them."""

    def __init__(self, name: str, optimizer: Optimizer, schedulers: dict[str, Any]) -> None:
        self.name = name
        self.optimizer = optimizer
        self.schedulers = schedulers
        self._groups, self._states = self._read_groups(), self._read_states()
        self._merged: tuple[ParamGroups, dict[str, Any]] | None = None  # see ``remember_rates``
        self.record = {
            "defaults": to_plain_value(
                {
                    key: value
                    for key, value in getattr(optimizer, "defaults", {}).items()
                    if key not in _NO_SETTINGS
                }
            ),
            "groups": to_plain_value(self._groups),
            "stepped": _has_stepped(optimizer),
            "scheduled": any(map(_position, self._states.values())),
            "states": to_plain_value(self._states),
            "kinds": {key: _describe_scheduler(scheduler) for key, scheduler in schedulers.items()},
        }

    def merge(
        self, old: dict[str, Any], is_other_job: bool, is_rebuilt: bool
    ) -> list[HyperparameterChange]:
        """Apply what has changed since the record ``old``, and return it.

        Call it after the saved state is restored.
        """
        new_functions = list(_function_changes(self.schedulers)) if is_other_job else []
        if trees_equal(old, self.record) and not new_functions:
            return []
        saved = self._read_groups()
        states = self._read_states()
        # The groups of a used optimizer may come from the script's own checkpoint, which is a newer
        # one at each restart.
        used = any(
            record["scheduled"] or (record["stepped"] and not is_other_job)
            for record in (old, self.record)
        )
        by_group = not (used or is_rebuilt) and len(old["groups"]) == len(self._groups) == len(
            saved
        )
        before, after = (
            (old["groups"], self.record["groups"])
            if by_group
            else self._by_defaults(old["defaults"], to_plain_value(saved))
        )
        edits = [
            self._edits(*each) for each in zip(before, after, to_plain_value(saved), strict=True)
        ]
        rescheduled = list(self._scheduler_changes(old, to_plain_value(states))) or new_functions
        if not rescheduled and not any(edits):
            return []
        replayed = None
        if rescheduled or any(_SCHEDULED & edit.keys() for edit in edits):
            is_same_code = not new_functions and not any(
                find_changes("", old["kinds"], self.record["kinds"])
            )
            replayed = self._replay(old, saved, states, is_same_code) if by_group else None
            self._merge_states(old["states"], states, before, after, replayed is not None)
        if replayed is None:
            moves = [
                edit | ({"lr": edit["initial_lr"]} if "initial_lr" in edit else {})
                for edit in edits
            ]
        else:
            moves = [
                {key: (a.get(key), b[key]) for key in b if a.get(key) != b[key]}
                for a, b in zip(*replayed, strict=True)
            ]
        self._write_groups([self._moved(*each) for each in zip(saved, moves, strict=True)])
        return [*self._described(edits, bool(rescheduled)), *rescheduled]

    def remember_rates(self) -> None:
        self._merged = self._read_groups(), self._read_states()

    def find_overwritten(self) -> list[HyperparameterChange]:
        """Return the first rate that differs from what the schedulers alone make of the remembered
        one.
        """
        if self._merged is None:
            return []
        groups, states = self._merged
        groups_now = self._read_groups()
        states_now = self._read_states()
        stepped = [
            name
            for name in states
            if not trees_equal(to_plain_value(states[name]), to_plain_value(states_now[name]))
        ]
        if not all(_counts_steps(self.schedulers[name]) for name in stepped):
            return []
        try:
            expected = self._run(
                groups,
                states,
                {name: _position(states_now[name]) - _position(states[name]) for name in stepped},
            )
        except Exception:  # the user's scheduler may raise anything
            return []
        finally:
            self._write_groups(groups_now)
            for name, state in states_now.items():
                self.schedulers[name].load_state_dict(state)
        rates = (
            (a.get("lr"), b.get("lr"))
            for a, b in zip(expected, to_plain_value(groups_now), strict=True)
        )
        return [
            HyperparameterChange(f"{self.name}.lr", *pair, OVERWRITTEN)
            for pair in rates
            if _rates_differ(*pair)
        ][:1]

    # -- what has changed

    def _by_defaults(
        self, old: dict[str, Any], saved: ParamGroups
    ) -> tuple[ParamGroups, ParamGroups]:
        """Return the groups before and after the change, judging by the arguments of the
        optimizer's constructor alone.
        """
        new = self.record["defaults"]
        before = []
        after = []
        for group in saved:
            base = group.get("initial_lr", old.get("lr"))
            others = [
                key for key in old if key in new and key != "lr" and group.get(key) == old[key]
            ]
            before.append({key: old[key] for key in others})
            after.append({key: new[key] for key in others})
            if old.get("lr") and new.get("lr") is not None:
                rates: dict[str, Any] = {
                    key: group[key] for key in ("initial_lr", "max_lr", "min_lr") if key in group
                } or {"lr": base}
                before[-1] |= rates
                after[-1] |= {
                    key: rescale_rate(old["lr"], new["lr"], rate) for key, rate in rates.items()
                }
        return before, after

    def _edits(
        self, old: dict[str, Any], new: dict[str, Any], saved: dict[str, Any]
    ) -> dict[str, tuple[Any, Any]]:
        """Return (old, new) by setting.

        A script that builds a group as it was at the restored step has changed nothing.
        """
        edits = {
            key: (old[key], value) for key, value in new.items() if key in old and old[key] != value
        }
        on_plateau = bool(self.schedulers) and "initial_lr" not in new
        return {
            key: pair
            for key, pair in edits.items()
            if not is_close(pair[1], saved.get(key)) or (key == "lr" and on_plateau)
        }

    def _scheduler_changes(
        self, old: dict[str, Any], saved: dict[str, Any]
    ) -> Iterator[HyperparameterChange]:
        for name in self.schedulers.keys() & old["states"].keys():
            new = _settings(self.record["states"][name])
            unlike_saved = {
                change.name for change in find_changes(name, _settings(saved[name]), new)
            }
            yield from (
                change
                for change in find_changes(name, _settings(old["states"][name]), new)
                if change.name in unlike_saved
            )
            yield from find_changes(name, old["kinds"][name], self.record["kinds"][name])

    def _described(
        self, edits: list[dict[str, tuple[Any, Any]]], rescheduled: bool
    ) -> list[HyperparameterChange]:
        found: dict[str, HyperparameterChange] = {}  # groups with the same change share an entry
        for edit, group in zip(edits, self.optimizer.param_groups, strict=True):
            for key, (old, new) in edit.items():
                if key == "lr" and "initial_lr" in group and (rescheduled or "initial_lr" in edit):
                    continue
                change = HyperparameterChange(
                    f"{self.name}.{key.removeprefix('initial_')}",
                    old,
                    new,
                    NEEDS_STATE * self._needs_state(key, old),
                )
                if key in ("lr", "initial_lr") and to_plain_value(group["lr"]) != new:
                    change = replace(
                        change,
                        note=f"its schedule is now at {format_value(to_plain_value(group['lr']))}",
                    )
                found[str(change)] = change
        return list(found.values())

    def _needs_state(self, key: str, old: Any) -> bool:
        return not old and (
            key in ("amsgrad", "centered")
            or (key == "momentum" and isinstance(self.optimizer, RMSprop))
        )

    # -- applying it

    def _replay(
        self, old: dict[str, Any], saved: ParamGroups, states: dict[str, Any], is_same_code: bool
    ) -> tuple[ParamGroups, ParamGroups] | None:
        """Run the old schedule and then the new one to the saved position.

        Return the groups of each, or None if that is impossible.
        """
        positions = {
            name: _position(states[name])
            for name, scheduler in self.schedulers.items()
            if _counts_steps(scheduler)
        }
        if not positions:
            return None
        try:
            if is_same_code and positions.keys() <= old["states"].keys():
                before = self._run(old["groups"], old["states"], positions)
            else:  # we no longer have the old code
                rates = [
                    {key: to_plain_value(group[key]) for key in _SCHEDULED & group.keys()}
                    for group in saved
                ]
                before = [group | now for group, now in zip(old["groups"], rates, strict=True)]
            return before, self._run(self._groups, self._states, positions)
        except Exception:  # the user's scheduler may raise anything
            return None

    def _run(
        self, groups: ParamGroups, states: dict[str, Any], positions: dict[str, int]
    ) -> ParamGroups:
        self._write_groups(groups)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # about steps without an update
            for name, position in positions.items():
                self.schedulers[name].load_state_dict(copy_tree(states[name]))
                for _ in range(position):
                    self.schedulers[name].step()
        found: ParamGroups = to_plain_value(self._read_groups())
        return found

    def _merge_states(
        self,
        old: dict[str, Any],
        saved: dict[str, Any],
        before: ParamGroups,
        after: ParamGroups,
        replayed: bool,
    ) -> None:
        """Give the new settings to the schedulers that were not run again."""
        for name, scheduler in self.schedulers.items():
            if not (replayed and _counts_steps(scheduler)):
                state = merge_changes(old.get(name), self._states[name], saved[name])
                if len(state.get("base_lrs", ())) == len(after):
                    rates = zip(before, after, saved[name]["base_lrs"], strict=True)
                    state["base_lrs"] = [
                        rescale_rate(a.get("initial_lr", 0), b.get("initial_lr", 0), rate)
                        for a, b, rate in rates
                    ]
                scheduler.load_state_dict(state)

    def _moved(self, saved: dict[str, Any], moves: dict[str, tuple[Any, Any]]) -> dict[str, Any]:
        """Return a saved group after the changes ``moves``, which has (old, new) by setting."""
        group = saved | {
            key: new for key, (old, new) in moves.items() if not self._needs_state(key, old)
        }
        if "lr" in moves:
            group["lr"] = rescale_rate(*moves["lr"], to_plain_value(saved["lr"]))
            # It gets its scheduler after run.restore.
            if "initial_lr" in saved and not self.schedulers and "initial_lr" not in moves:
                group["initial_lr"] = rescale_rate(
                    *moves["lr"], to_plain_value(saved["initial_lr"])
                )
        return group

    def _read_groups(self) -> ParamGroups:
        return [
            copy_tree({key: value for key, value in group.items() if key not in _NO_SETTINGS})
            for group in self.optimizer.param_groups
        ]

    def _read_states(self) -> dict[str, Any]:
        return {
            name: copy_tree(scheduler.state_dict()) for name, scheduler in self.schedulers.items()
        }

    def _write_groups(self, groups: ParamGroups) -> None:
        for group, values in zip(self.optimizer.param_groups, groups, strict=True):
            for key, value in values.items():
                if torch.is_tensor(group.get(key)) and isinstance(
                    to_plain_value(value), int | float
                ):
                    group[key].fill_(to_plain_value(value))
                else:
                    group[key] = copy_tree(value)
        for scheduler in self.schedulers.values():
            if hasattr(scheduler, "_last_lr"):
                scheduler._last_lr = [
                    copy_tree(group["lr"]) for group in self.optimizer.param_groups
                ]


def _identity(value: Any) -> int:
    """An optimizer and its wrappers count as one."""
    return id(value.param_groups if isinstance(value, Optimizer) else value)


def _is_scheduler(value: Any) -> bool:
    """Whether it is a scheduler.

    Those of timm and of many scripts have another base class: they hold an optimizer but don't save
    it.
    """
    fields = getattr(value, "__dict__", {})
    if isinstance(value, Optimizer | torch.nn.Module) or not isinstance(
        fields.get("optimizer"), Optimizer
    ):
        return False
    if isinstance(value, LRScheduler):
        return True
    try:
        state = (
            value.state_dict()
            if has_state_dict(value) and not _has_training_state(fields)
            else None
        )
        return isinstance(state, dict) and not _has_training_state(state)
    except Exception:  # its state may exist only after a step
        return False


def _has_training_state(tree: Any) -> bool:
    """Whether a tree has weights, the state of an optimizer, or a part such as a model."""
    if isinstance(tree, dict):
        return "param_groups" in tree or any(map(_has_training_state, tree.values()))
    if isinstance(tree, list | tuple):
        return any(map(_has_training_state, tree))
    if torch.is_tensor(tree):
        return bool(tree.ndim > 1)
    return hasattr(type(tree), "state_dict") and not isinstance(tree, Optimizer | LRScheduler)


def _has_stepped(optimizer: Optimizer) -> bool:
    return any(
        not isinstance(entry, dict) or entry.get("step", 1) > 0
        for entry in getattr(optimizer, "state", {}).values()
    )


def _counts_steps(scheduler: Any) -> bool:
    """Whether its rate depends on the number of its steps, and on no metric."""
    return isinstance(scheduler, LRScheduler) and inspect.signature(
        scheduler.step
    ).parameters.keys() <= {"epoch"}


def _position(state: dict[str, Any]) -> int:
    if "last_epoch" not in state and state.get("_schedulers"):
        return _position(state["_schedulers"][0])
    return max(0, int(state.get("last_epoch") or 0))


def _settings(state: Any) -> Any:
    if type(state) is dict:
        return {key: _settings(value) for key, value in state.items() if key not in _DERIVED}
    return list(map(_settings, state)) if type(state) is list else state


def _describe_scheduler(scheduler: Any) -> dict[str, Any]:
    """Return what defines a scheduler besides its state: its class, its function, and the numbers
    that ``partial`` gives to it.
    """
    found: dict[str, Any] = {"type": type(scheduler).__name__}
    for function in getattr(scheduler, "lr_lambdas", ()):
        values = dict(function.keywords) if isinstance(function, partial) else {}
        function = function.func if isinstance(function, partial) else function
        if inspect.isfunction(function):
            found["function"] = function.__name__
        found |= {name: value for name, value in values.items() if type(value) in (int, float)}
    return found | {
        str(i): _describe_scheduler(inner)
        for i, inner in enumerate(getattr(scheduler, "_schedulers", ()))
    }


def _function_changes(schedulers: Mapping[str, Any]) -> Iterator[HyperparameterChange]:
    """Yield a change for each restored ``LambdaLR`` whose function now gives another rate at the
    saved position.
    """
    for name, scheduler in schedulers.items():
        yield from _function_changes(
            {f"{name}.{i}": inner for i, inner in enumerate(getattr(scheduler, "_schedulers", ()))}
        )
        if (
            not isinstance(scheduler, LambdaLR)
            or scheduler.last_epoch < 0
            or any(scheduler.state_dict().get("lr_lambdas", ()))
        ):
            continue  # a call could change a function that has a state
        try:
            if all(
                function(0) == function(scheduler.last_epoch) for function in scheduler.lr_lambdas
            ):
                continue  # it may read a counter that the script has yet to set
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # about a call outside of a step
                rates = zip(
                    to_plain_value(scheduler.get_last_lr()),
                    to_plain_value(scheduler.get_lr()),
                    strict=False,
                )
        except Exception:  # the function may use a variable that has no value yet
            continue
        yield from [
            HyperparameterChange(f"{name}.lr", *pair) for pair in rates if _rates_differ(*pair)
        ][:1]


def _rates_differ(a: Any, b: Any) -> bool:
    return (
        isinstance(a, int | float)
        and isinstance(b, int | float)
        and not math.isclose(a, b, rel_tol=RATE_TOLERANCE)
    )
