"""Gives a retry the schedule that its script describes, at the position of the restored state.

A scheduler's ``state_dict`` mixes settings with progress, and many compute each rate from the one
before. So a changed scheduler goes back to how the script has built it, and repeats its steps.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, MultiplicativeLR, ReduceLROnPlateau

from keepstep.state.elastic import copy_tree
from keepstep.state.hyperparameters import HyperparameterChange, find_changes, to_plain_value
from keepstep.state.tree import StateError, is_torch_tensor

CANNOT_CHANGE = (
    "restore: the schedule has changed ({change}), but KeepStep cannot move it to the saved step, "
    "because {reason}. Build the scheduler with its old settings, and change it after run.restore. "
    "Or train from scratch"
)
_COUNTERS = ("last_epoch", "last_batch_iteration")  # of torch's schedulers, and of DeepSpeed's
_PROBED_STEPS = [2**power for power in range(24)]
_NOT_SETTINGS = (*_COUNTERS, "step_count", "last_lr", "base_lrs", "base_values")


class BuiltSchedule:
    """A scheduler as the script has built it. Create it before the restore."""

    def __init__(self, name: str, scheduler: Any, optimizer: Optimizer) -> None:
        self.scheduler = scheduler
        self._name = name
        self._optimizer = optimizer
        self._position = _read_position(scheduler)
        self._rates = self._read_rates()
        is_torchs = isinstance(scheduler, LRScheduler)
        # The ``state_dict`` of another class may hold a whole model, or exist only after a step.
        has_state = is_torchs or self._position is not None
        self._state = copy_tree(scheduler.state_dict()) if has_state else None
        numbers = {key: each for key, each in vars(scheduler).items() if type(each) in (int, float)}
        self.record = to_plain_value(self._state) if is_torchs else numbers

    def merge(self, old: dict[str, Any], is_alone: bool) -> list[HyperparameterChange]:
        """Apply to the restored scheduler what has changed since the record ``old``.

        ``is_alone``: the optimizer has no other scheduler. Return the changes. Raises StateError.
        """
        differences = find_changes(self._name, old, self.record)
        changes = [each for each in differences if not each.name.endswith(_NOT_SETTINGS)]
        if isinstance(self.scheduler, ReduceLROnPlateau):  # its progress depends on metrics
            keys = {change.name.removeprefix(f"{self._name}.") for change in changes}
            vars(self.scheduler).update({key: self.record[key] for key in keys & old.keys()})
        elif changes:
            if self._position is None or not is_alone:
                reason = "it counts no steps" if is_alone else "another one changes the same rate"
                raise StateError(CANNOT_CHANGE.format(change=changes[0], reason=reason))
            self._repeat_steps(str(changes[0]))
        elif is_alone and _has_function(self.scheduler):
            return self._follow_function()
        return changes

    def _follow_function(self) -> list[HyperparameterChange]:
        """Apply a function that gives another rate now. No ``state_dict`` shows its settings."""
        state = copy_tree(self.scheduler.state_dict())
        rates = self._read_rates()
        old = to_plain_value(self.scheduler.get_last_lr())
        self._repeat_steps(self._name)
        new = self._read_rates()
        if not all(map(math.isclose, old, new)):
            return [HyperparameterChange(f"{self._name}.lr", old[0], new[0], "its new schedule")]
        self._load(state, rates)
        return []

    def _repeat_steps(self, change: str) -> None:
        steps = _read_position(self.scheduler) - self._position
        self._load(self._state, self._rates)
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # the optimizer has not stepped yet
                for _ in range(steps):
                    self.scheduler.step()
        except (ValueError, TypeError) as error:
            reason = f"its step raises {error!r}"
            raise StateError(CANNOT_CHANGE.format(change=change, reason=reason)) from error

    def _load(self, state: Any, rates: list[Any]) -> None:
        self.scheduler.load_state_dict(copy_tree(state))
        for group, rate in zip(self._optimizer.param_groups, rates, strict=False):
            assign_setting(group, "lr", rate)

    def _read_rates(self) -> list[Any]:
        return [to_plain_value(group.get("lr")) for group in self._optimizer.param_groups]


def assign_setting(container: Any, key: Any, value: Any) -> None:
    """Set an item. Fill a tensor in place, because a CUDA graph may refer to it."""
    if is_torch_tensor(container[key]) and isinstance(value, int | float):
        container[key].fill_(value)
    else:
        container[key] = value


def _read_position(scheduler: Any) -> Any:
    """Return the scheduler's count of steps, or None. Only members count in a ChainedScheduler."""
    members = [vars(each) for each in (scheduler, *vars(scheduler).get("_schedulers", ()))]
    return next((each[key] for each in members for key in _COUNTERS if key in each), None)


def _has_function(scheduler: Any) -> bool:
    """Return whether its rates, or those of a member, follow from a function of the step."""
    if isinstance(scheduler, LambdaLR):
        return any(map(_follows_argument, scheduler.lr_lambdas))
    members = vars(scheduler).get("_schedulers", ())
    return isinstance(scheduler, MultiplicativeLR) or any(map(_has_function, members))


def _follows_argument(function: Callable[[int], float]) -> bool:
    """A function that ignores its argument reads a counter, which may not be restored yet."""
    try:
        return any(function(step) != function(0) for step in _PROBED_STEPS)
    except (ArithmeticError, AssertionError, LookupError, ValueError):  # beyond its last step
        return True
