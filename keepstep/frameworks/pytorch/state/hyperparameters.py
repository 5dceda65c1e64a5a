"""Carries changed settings of torch's optimizers and schedulers to the step that training has
reached.

A user may change a setting, such as the learning rate, before a restart or a retry. So each setting
has three values: the "old" one of the script that saved the state, the "new" one of this script,
and the "saved" one that training had reached. See ``keepstep.state.hyperparameters``. An "edit" is
a pair (old, new) for one setting of a parameter group.

We run the script's new schedulers up to the saved position, so every kind of schedule gives the
rate that it would have given from the start. Running the old ones too shows by which factor a
plateau or the script has reduced the rate besides. That factor stays.
"""

from __future__ import annotations

import inspect
import math
import warnings
from collections.abc import Iterator, Mapping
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
GroupEdits = dict[str, tuple[Any, Any]]  # (old value, new value) by the key of a setting
_NON_SETTING_KEYS = frozenset(
    {"params", "param_names", "foreach", "fused", "capturable", "differentiable"}
)
# What schedulers read from a group.
_SCHEDULED_KEYS = frozenset(
    {"lr", "initial_lr", "max_lr", "min_lr", "base_momentum", "max_momentum"}
)
# Entries of a scheduler's state that count its progress, or that follow from the settings.
_DERIVED_KEYS = frozenset(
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
        """Return whether the part's attributes hold settings that a restore may overwrite.

        Modules never count. Neither do optimizers and schedulers, because ``OptimizerSchedule``
        handles their settings.
        """
        return (
            super().has_arguments(part)
            and not isinstance(part, Optimizer | torch.nn.Module)
            and not _is_scheduler(part)
        )

    def follow(self, parts: Mapping[str, Any]) -> None:
        """Record the settings of each optimizer that is new or has new schedulers."""
        super().follow(parts)
        objects = _list_parts_and_attributes(parts)
        schedulers = {name: value for name, value in objects.items() if _is_scheduler(value)}
        for name, optimizer in objects.items():
            if not isinstance(optimizer, Optimizer):
                continue
            # Compare the groups, because a scheduler may hold a wrapper of the optimizer.
            its_schedulers = {
                key: scheduler
                for key, scheduler in schedulers.items()
                if scheduler.optimizer.param_groups is optimizer.param_groups
            }
            schedule = self._schedules.get(name)
            if schedule is None or (schedule.optimizer, schedule.schedulers) != (
                optimizer,
                its_schedulers,
            ):
                self._schedules[name] = OptimizerSchedule(name, optimizer, its_schedulers)

    def optimizers(self) -> dict[str, Any]:
        return {name: schedule.record for name, schedule in self._schedules.items()}

    def merge_optimizers(
        self, parts: dict[str, Any], old: dict[str, Any]
    ) -> tuple[dict[str, Any], list[HyperparameterChange]]:
        """Apply the settings that the script has changed. Return the parts, and the changes.

        ``old`` is the result of ``optimizers`` for the script that saved the state.
        """
        changes = []
        for name, schedule in self._schedules.items():
            if name in old:
                new_changes = schedule.merge(old[name], self.is_other_job, self.is_rebuilt)
                # The script may overwrite a rate after ``run.restore``. If a setting has changed,
                # or the schedule comes from another job, remember the rates, so that
                # ``find_overwritten`` can report that. Otherwise we rely on the restart's check,
                # which repeats a step and compares the results.
                if new_changes or (self.is_other_job and schedule.schedulers):
                    schedule.remember_rates()
                changes += new_changes
        return parts, changes

    def find_overwritten(self) -> list[HyperparameterChange]:
        return [
            change
            for schedule in self._schedules.values()
            for change in schedule.find_overwritten()
        ]


class OptimizerSchedule:
    """An optimizer and its schedulers, with their settings as the script made them.

    Create it before the restore. ``record`` has these settings as plain values, and is saved for a
    later script to compare with. "Groups" are the optimizer's ``param_groups``, and "states" are
    the schedulers' ``state_dict`` by name.
    """

    def __init__(self, name: str, optimizer: Optimizer, schedulers: dict[str, Any]) -> None:
        self.name = name
        self.optimizer = optimizer
        self.schedulers = schedulers
        self._script_groups = self._read_groups()
        self._script_states = self._read_states()
        self._remembered: tuple[ParamGroups, dict[str, Any]] | None = None  # see ``remember_rates``
        self.record = {
            "defaults": to_plain_value(
                {
                    key: value
                    for key, value in getattr(optimizer, "defaults", {}).items()
                    if key not in _NON_SETTING_KEYS
                }
            ),
            "groups": to_plain_value(self._script_groups),
            # Whether the script had used the optimizer or a scheduler before ``run.restore``.
            "stepped": _has_stepped(optimizer),
            "scheduled": any(map(_get_scheduler_position, self._script_states.values())),
            "states": to_plain_value(self._script_states),
            "kinds": {key: _describe_scheduler(scheduler) for key, scheduler in schedulers.items()},
        }

    def merge(
        self, old: dict[str, Any], is_other_job: bool, is_rebuilt: bool
    ) -> list[HyperparameterChange]:
        """Apply the settings that have changed since the record ``old``, and return them.

        Call it after the saved state is restored. ``is_other_job``: another job has saved that
        state, so even the schedulers' functions may differ. ``is_rebuilt``: the script may have
        built its objects as they were at the restored step, so its groups may hold values from
        training.
        """
        function_changes = list(_find_function_changes(self.schedulers)) if is_other_job else []
        if trees_equal(old, self.record) and not function_changes:
            return []
        saved_groups = self._read_groups()
        saved_states = self._read_states()

        # Find what has changed in the groups and in the schedulers. ``before`` and ``after`` are
        # the groups as the old and the new script make them. If the recorded groups may hold values
        # from training, derive both from the optimizer's ``defaults`` instead.
        compares_groups = not is_rebuilt and self._can_compare_groups(
            old, saved_groups, is_other_job
        )
        if compares_groups:
            before, after = old["groups"], self.record["groups"]
        else:
            before, after = self._infer_groups_from_defaults(
                old["defaults"], to_plain_value(saved_groups)
            )
        edits = [
            self._find_group_edits(old_group, new_group, saved_group)
            for old_group, new_group, saved_group in zip(
                before, after, to_plain_value(saved_groups), strict=True
            )
        ]
        scheduler_changes = (
            list(self._find_scheduler_changes(old, to_plain_value(saved_states)))
            or function_changes
        )
        if not scheduler_changes and not any(edits):
            return []

        # If the schedule is affected, bring the schedulers to the saved position with new settings.
        replayed = None
        if scheduler_changes or any(_SCHEDULED_KEYS & edit.keys() for edit in edits):
            is_same_code = not function_changes and not any(
                find_changes("", old["kinds"], self.record["kinds"])
            )
            if compares_groups:
                replayed = self._replay(old, saved_groups, saved_states, is_same_code)
            self._merge_scheduler_states(
                old["states"], saved_states, before, after, replayed=replayed is not None
            )

        # The edits concern step 0. Translate them to the saved position, and apply them there.
        current_edits = _find_current_edits(edits, replayed)
        self._write_groups(
            [
                self._apply_edits(group, edit)
                for group, edit in zip(saved_groups, current_edits, strict=True)
            ]
        )
        return [*self._describe_edits(edits, bool(scheduler_changes)), *scheduler_changes]

    def remember_rates(self) -> None:
        """Remember the current groups and scheduler states, for ``find_overwritten``."""
        self._remembered = self._read_groups(), self._read_states()

    def find_overwritten(self) -> list[HyperparameterChange]:
        """Return a change if the script has overwritten a rate since ``remember_rates``.

        We run the schedulers again from there, and report the first rate that comes out
        differently.
        """
        if self._remembered is None:
            return []
        old_groups, old_states = self._remembered
        groups_now = self._read_groups()
        states_now = self._read_states()
        stepped_names = [
            name
            for name in old_states
            if not trees_equal(to_plain_value(old_states[name]), to_plain_value(states_now[name]))
        ]
        if not all(_counts_steps(self.schedulers[name]) for name in stepped_names):
            return []  # we cannot repeat a step that depends on a metric
        try:
            step_counts = {
                name: _get_scheduler_position(states_now[name])
                - _get_scheduler_position(old_states[name])
                for name in stepped_names
            }
            expected_groups = self._run_schedulers(old_groups, old_states, step_counts)
        except Exception:  # the user's scheduler may raise anything
            return []
        finally:
            # The test has changed the live optimizer and schedulers, so put them back.
            self._write_groups(groups_now)
            for name, state in states_now.items():
                self.schedulers[name].load_state_dict(state)
        changes = [
            HyperparameterChange(f"{self.name}.lr", expected["lr"], actual["lr"], OVERWRITTEN)
            for expected, actual in zip(expected_groups, to_plain_value(groups_now), strict=True)
            if _rates_differ(expected.get("lr"), actual.get("lr"))
        ]
        return changes[:1]

    # -- what has changed

    def _can_compare_groups(
        self, old: dict[str, Any], saved_groups: ParamGroups, is_other_job: bool
    ) -> bool:
        """Return whether the groups in both records, ``old`` and ours, are as scripts made them.

        A record says whether a scheduler ("scheduled") or the optimizer ("stepped") had stepped
        before ``run.restore``. Then the script may have loaded the groups from its own checkpoint.
        That is a newer one at each restart, so a difference would not be the user's change.
        """
        was_used = any(
            record["scheduled"] or (record["stepped"] and not is_other_job)
            for record in (old, self.record)
        )
        return not was_used and len(old["groups"]) == len(self._script_groups) == len(saved_groups)

    def _infer_groups_from_defaults(
        self, old_defaults: dict[str, Any], saved_groups: ParamGroups
    ) -> tuple[ParamGroups, ParamGroups]:
        """Return the groups as the old and the new script make them, judging by ``defaults``.

        Each result has only the settings that we can infer. A group follows a changed default if it
        had the old one. Training changes the rate itself, so we scale the group's base rates by the
        change of the default rate.
        """
        new_defaults = self.record["defaults"]
        groups_before = []
        groups_after = []
        for group in saved_groups:
            keys_at_default = [
                key
                for key in old_defaults
                if key in new_defaults and key != "lr" and group.get(key) == old_defaults[key]
            ]
            before = {key: old_defaults[key] for key in keys_at_default}
            after = {key: new_defaults[key] for key in keys_at_default}
            if old_defaults.get("lr") and new_defaults.get("lr") is not None:
                rates: dict[str, Any] = {
                    key: group[key] for key in ("initial_lr", "max_lr", "min_lr") if key in group
                }
                if not rates:  # no scheduler has noted its base rates in the group
                    rates = {"lr": old_defaults["lr"]}
                for key, rate in rates.items():
                    before[key] = rate
                    after[key] = rescale_rate(old_defaults["lr"], new_defaults["lr"], rate)
            groups_before.append(before)
            groups_after.append(after)
        return groups_before, groups_after

    def _find_group_edits(
        self, old: dict[str, Any], new: dict[str, Any], saved: dict[str, Any]
    ) -> GroupEdits:
        """Return the settings of one group that the new script makes differently than the old one.

        ``saved`` is the restored group. A script that builds it with those values has changed
        nothing.
        """
        # A plateau scheduler sets no "initial_lr". It may have reduced the saved rate to the new
        # value by chance, so then we count the edit although the two are equal.
        has_plateau_scheduler = bool(self.schedulers) and "initial_lr" not in new
        edits = {}
        for key, value in new.items():
            if key not in old or old[key] == value:
                continue
            if not is_close(value, saved.get(key)) or (key == "lr" and has_plateau_scheduler):
                edits[key] = (old[key], value)
        return edits

    def _find_scheduler_changes(
        self, old: dict[str, Any], saved_states: dict[str, Any]
    ) -> Iterator[HyperparameterChange]:
        """Yield the changes to schedulers' settings, classes and functions since ``old``.

        A setting does not count if the restored state has its new value already.
        """
        for name in self.schedulers.keys() & old["states"].keys():
            new_settings = _drop_derived_entries(self.record["states"][name])
            unlike_saved = {
                change.name
                for change in find_changes(
                    name, _drop_derived_entries(saved_states[name]), new_settings
                )
            }
            yield from (
                change
                for change in find_changes(
                    name, _drop_derived_entries(old["states"][name]), new_settings
                )
                if change.name in unlike_saved
            )
            yield from find_changes(name, old["kinds"][name], self.record["kinds"][name])

    def _describe_edits(
        self, edits: list[GroupEdits], has_scheduler_changes: bool
    ) -> list[HyperparameterChange]:
        """Describe the edits of all groups for the user. Call it after they are applied."""
        changes: dict[str, HyperparameterChange] = {}  # groups with the same change share an entry
        for edit, group in zip(edits, self.optimizer.param_groups, strict=True):
            # With a scheduler, an edit of "lr" may only follow from another change that we report.
            is_rate_derived = "initial_lr" in group and (
                has_scheduler_changes or "initial_lr" in edit
            )
            for key, (old, new) in edit.items():
                if key == "lr" and is_rate_derived:
                    continue
                # For example, amsgrad cannot be turned on, because the saved state lacks its
                # tensors.
                note = NEEDS_STATE if self._needs_state(key, old) else ""
                if key in ("lr", "initial_lr") and to_plain_value(group["lr"]) != new:
                    note = f"its schedule is now at {format_value(to_plain_value(group['lr']))}"
                name = f"{self.name}.{key.removeprefix('initial_')}"
                change = HyperparameterChange(name, old, new, note)
                changes[str(change)] = change
        return list(changes.values())

    def _needs_state(self, key: str, old: Any) -> bool:
        """Return whether turning this setting on needs state that the saved optimizer lacks."""
        return not old and (
            key in ("amsgrad", "centered")
            or (key == "momentum" and isinstance(self.optimizer, RMSprop))
        )

    # -- applying it

    def _replay(
        self,
        old: dict[str, Any],
        saved_groups: ParamGroups,
        saved_states: dict[str, Any],
        is_same_code: bool,
    ) -> tuple[ParamGroups, ParamGroups] | None:
        """Run the old schedule and then the new one to the saved position.

        Return the groups that each gives there, or None if that is impossible. ``old`` is the old
        script's record. ``is_same_code``: the schedulers' classes and functions are unchanged.
        """
        # We can only run schedulers that count steps. Others need the metrics of the past.
        positions = {
            name: _get_scheduler_position(saved_states[name])
            for name, scheduler in self.schedulers.items()
            if _counts_steps(scheduler)
        }
        if not positions:
            return None
        try:
            if is_same_code and positions.keys() <= old["states"].keys():
                before = self._run_schedulers(old["groups"], old["states"], positions)
            else:  # we no longer have the old code, so take the saved rates as its result
                saved_rates = [
                    {key: to_plain_value(group[key]) for key in _SCHEDULED_KEYS & group.keys()}
                    for group in saved_groups
                ]
                before = [
                    group | group_rates
                    for group, group_rates in zip(old["groups"], saved_rates, strict=True)
                ]
            return before, self._run_schedulers(self._script_groups, self._script_states, positions)
        except Exception:  # the user's scheduler may raise anything
            return None

    def _run_schedulers(
        self, groups: ParamGroups, states: dict[str, Any], step_counts: dict[str, int]
    ) -> ParamGroups:
        """Start from ``groups`` and ``states``, step the named schedulers, and return the groups.

        This changes the live optimizer and schedulers.
        """
        self._write_groups(groups)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # about steps without an update
            for name, step_count in step_counts.items():
                self.schedulers[name].load_state_dict(copy_tree(states[name]))
                for _ in range(step_count):
                    self.schedulers[name].step()
        resulting_groups: ParamGroups = to_plain_value(self._read_groups())
        return resulting_groups

    def _merge_scheduler_states(
        self,
        old_states: dict[str, Any],
        saved_states: dict[str, Any],
        before: ParamGroups,
        after: ParamGroups,
        replayed: bool,
    ) -> None:
        """Load into each scheduler its saved state, with the settings that the script has changed.

        If ``replayed``, skip the schedulers that count steps: ``_replay`` has already run them to
        the saved position with the new settings.

        ``old_states`` are the schedulers' states as the old script made them. ``before`` and
        ``after`` are the groups as the old and the new script make them.
        """
        for name, scheduler in self.schedulers.items():
            if not (replayed and _counts_steps(scheduler)):
                state = merge_changes(
                    old_states.get(name), self._script_states[name], saved_states[name]
                )
                # A scheduler keeps its own copy of each group's initial rate, so scale that too.
                if len(state.get("base_lrs", ())) == len(after):
                    rates = zip(before, after, saved_states[name]["base_lrs"], strict=True)
                    state["base_lrs"] = [
                        rescale_rate(
                            old_group.get("initial_lr", 0), new_group.get("initial_lr", 0), rate
                        )
                        for old_group, new_group, rate in rates
                    ]
                scheduler.load_state_dict(state)

    def _apply_edits(self, saved: dict[str, Any], edits: GroupEdits) -> dict[str, Any]:
        """Return a saved group with the edits applied. Its rate is scaled, so a reduction stays."""
        group = saved | {
            key: new for key, (old, new) in edits.items() if not self._needs_state(key, old)
        }
        if "lr" in edits:
            old_rate, new_rate = edits["lr"]
            group["lr"] = rescale_rate(old_rate, new_rate, to_plain_value(saved["lr"]))
            # The saved group had a scheduler, but the script creates its new one only after
            # run.restore. That one will start from "initial_lr", so scale it too.
            if "initial_lr" in saved and not self.schedulers and "initial_lr" not in edits:
                group["initial_lr"] = rescale_rate(
                    old_rate, new_rate, to_plain_value(saved["initial_lr"])
                )
        return group

    def _read_groups(self) -> ParamGroups:
        return [
            copy_tree({key: value for key, value in group.items() if key not in _NON_SETTING_KEYS})
            for group in self.optimizer.param_groups
        ]

    def _read_states(self) -> dict[str, Any]:
        return {
            name: copy_tree(scheduler.state_dict()) for name, scheduler in self.schedulers.items()
        }

    def _write_groups(self, groups: ParamGroups) -> None:
        """Set the groups' settings and the schedulers' last rates. Tensors are filled in place."""
        for group, values in zip(self.optimizer.param_groups, groups, strict=True):
            for key, value in values.items():
                if torch.is_tensor(group.get(key)) and isinstance(
                    to_plain_value(value), int | float
                ):
                    group[key].fill_(to_plain_value(value))
                else:
                    group[key] = copy_tree(value)
        # ``get_last_lr`` returns this copy, and not the groups' rates.
        for scheduler in self.schedulers.values():
            if hasattr(scheduler, "_last_lr"):
                scheduler._last_lr = [
                    copy_tree(group["lr"]) for group in self.optimizer.param_groups
                ]


def _find_current_edits(
    edits: list[GroupEdits], replayed: tuple[ParamGroups, ParamGroups] | None
) -> list[GroupEdits]:
    """Return how each group changes at the saved position, given the script's ``edits``.

    ``replayed`` has the groups that the old and the new schedule give there, if we could run them.
    """
    # Without a replay, the rates at the saved position are unknown. So give "lr" the edit of
    # "initial_lr", which scales the current rate by the same factor as the initial one.
    if replayed is None:
        return [
            edit | {"lr": edit["initial_lr"]} if "initial_lr" in edit else edit for edit in edits
        ]
    old_groups, new_groups = replayed
    return [
        {key: (old.get(key), new[key]) for key in new if old.get(key) != new[key]}
        for old, new in zip(old_groups, new_groups, strict=True)
    ]


def _list_parts_and_attributes(parts: Mapping[str, Any]) -> dict[str, Any]:
    """Return by name the objects among which to look for optimizers and schedulers.

    These are the parts that the script has passed to ``run.restore``, and their attributes, except
    for those of optimizers and schedulers. An object with several names keeps only the first.
    """
    objects = dict(parts)
    for name, part in parts.items():
        if not isinstance(part, Optimizer) and not _is_scheduler(part):
            objects |= {
                f"{name}.{key}": value for key, value in getattr(part, "__dict__", {}).items()
            }
    first_names: dict[int, str] = {}
    for name, value in objects.items():
        first_names.setdefault(_identity(value), name)
    return {name: objects[name] for name in first_names.values()}


def _identity(value: Any) -> int:
    """Return an id under which an optimizer and its wrappers count as one."""
    return id(value.param_groups if isinstance(value, Optimizer) else value)


def _is_scheduler(value: Any) -> bool:
    """Return whether it is a learning rate scheduler.

    Those of timm and of many scripts have another base class. We recognize them because they hold
    an optimizer, but no other training state, and don't save the optimizer.
    """
    fields = getattr(value, "__dict__", {})
    if isinstance(value, Optimizer | torch.nn.Module):
        return False
    if not isinstance(fields.get("optimizer"), Optimizer):
        return False
    if isinstance(value, LRScheduler):
        return True
    try:
        if not has_state_dict(value) or _has_training_state(fields):
            return False
        state = value.state_dict()
        return isinstance(state, dict) and not _has_training_state(state)
    except Exception:  # its state may exist only after a step
        return False


def _has_training_state(tree: Any) -> bool:
    """Return whether a tree holds weights, an optimizer's state, or a part such as a model.

    This tells a scheduler from a larger object that also holds an optimizer. Only tensors with
    several dimensions count as weights. Optimizer and scheduler objects do not count, because a
    scheduler holds those too.
    """
    if isinstance(tree, dict):
        return "param_groups" in tree or any(map(_has_training_state, tree.values()))
    if isinstance(tree, list | tuple):
        return any(map(_has_training_state, tree))
    if torch.is_tensor(tree):
        return bool(tree.ndim > 1)
    return hasattr(type(tree), "state_dict") and not isinstance(tree, Optimizer | LRScheduler)


def _has_stepped(optimizer: Optimizer) -> bool:
    """Return whether the optimizer has state whose step count is above 0, or is missing."""
    return any(
        not isinstance(entry, dict) or entry.get("step", 1) > 0
        for entry in getattr(optimizer, "state", {}).values()
    )


def _counts_steps(scheduler: Any) -> bool:
    """Whether its rate depends on the number of its steps, and on no metric."""
    if not isinstance(scheduler, LRScheduler):
        return False
    return inspect.signature(scheduler.step).parameters.keys() <= {"epoch"}


def _get_scheduler_position(state: dict[str, Any]) -> int:
    """Return the step count in a scheduler's state. For a chain, take its first member's."""
    if "last_epoch" not in state and state.get("_schedulers"):
        return _get_scheduler_position(state["_schedulers"][0])
    return max(0, int(state.get("last_epoch") or 0))


def _drop_derived_entries(state: Any) -> Any:
    """Return only the settings in a scheduler's state, also in those of its inner schedulers."""
    if type(state) is dict:
        return {
            key: _drop_derived_entries(value)
            for key, value in state.items()
            if key not in _DERIVED_KEYS
        }
    return list(map(_drop_derived_entries, state)) if type(state) is list else state


def _describe_scheduler(scheduler: Any) -> dict[str, Any]:
    """Return what defines a scheduler besides its state: its class, its function, and the numbers
    that ``partial`` gives to it.
    """
    description: dict[str, Any] = {"type": type(scheduler).__name__}
    for function in getattr(scheduler, "lr_lambdas", ()):
        keywords = dict(function.keywords) if isinstance(function, partial) else {}
        function = function.func if isinstance(function, partial) else function
        if inspect.isfunction(function):
            description["function"] = function.__name__
        description |= {
            name: value for name, value in keywords.items() if type(value) in (int, float)
        }
    # Add the members of a sequential or chained scheduler, by their positions.
    return description | {
        str(i): _describe_scheduler(inner)
        for i, inner in enumerate(getattr(scheduler, "_schedulers", ()))
    }


def _find_function_changes(schedulers: Mapping[str, Any]) -> Iterator[HyperparameterChange]:
    """Yield a change for each restored ``LambdaLR`` whose function now gives another rate.

    Functions are not saved, so we compare the saved last rate with what the script's function gives
    at the saved position. We skip each scheduler for which that is unsafe or proves nothing.
    """
    for name, scheduler in schedulers.items():
        inner_schedulers = enumerate(getattr(scheduler, "_schedulers", ()))
        yield from _find_function_changes({f"{name}.{i}": inner for i, inner in inner_schedulers})
        if not isinstance(scheduler, LambdaLR) or scheduler.last_epoch < 0:
            continue
        if any(scheduler.state_dict().get("lr_lambdas", ())):
            continue  # a call could change a function that has a state
        try:
            seems_constant = all(
                function(0) == function(scheduler.last_epoch) for function in scheduler.lr_lambdas
            )
            if seems_constant:
                # It may ignore its argument, and read a counter that the script has yet to set.
                continue
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # about a call outside of a step
                saved_rates = to_plain_value(scheduler.get_last_lr())
                rate_pairs = zip(saved_rates, to_plain_value(scheduler.get_lr()), strict=False)
        except Exception:  # the function may use a variable that has no value yet
            continue
        for saved_rate, new_rate in rate_pairs:
            if _rates_differ(saved_rate, new_rate):
                yield HyperparameterChange(f"{name}.lr", saved_rate, new_rate)
                break


def _rates_differ(a: Any, b: Any) -> bool:
    return (
        isinstance(a, int | float)
        and isinstance(b, int | float)
        and not math.isclose(a, b, rel_tol=RATE_TOLERANCE)
    )
