"""Lowers a rank's protection while it trains in a loop that no snapshot covers.

A count of updates cannot show that, because one step may have any number. So a training is known
by the script's outermost loop around ``run.step``. All that runs inside that loop belongs to it.
"""

from __future__ import annotations

import threading
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from keepstep.common.protection_reports import publish_protection, withdraw_protection
from keepstep.common.script_loops import find_outer_loop
from keepstep.common.user_code import find_calls, is_called_from
from keepstep.protocol.report import NEVER_RESTORES
from keepstep.run.api import Run
from keepstep.run.script_warnings import walk_objects
from keepstep.run.training import Training

# We look for the loop after this many updates without a step, and then at each doubling.
FIRST_CHECK = 8
# A running trainer reports its own protection.
_TRAINERS = (
    "keepstep.integrations.",
    "lightning.pytorch.",
    "pytorch_lightning.",
    "transformers.trainer",
)


class LoopWatch:
    """Follows the updates and the steps of a process. Both may raise ProtectionTooLow."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._updates = 0  # since the last step
        self._optimizers: WeakSet[Any] = WeakSet()  # that have made those updates
        self._is_covered: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()  # by optimizer
        self._has_lowered = False

    def update_finished(self, optimizer: Any) -> None:
        """Lower the protection if the update is part of a later loop that makes no steps."""
        if threading.current_thread() is not threading.main_thread():
            return
        self._updates += 1
        self._optimizers.add(optimizer)
        is_due = self._updates >= FIRST_CHECK and self._updates.bit_count() == 1
        if is_due and not is_called_from(_TRAINERS) and self._has_left_training():
            self._is_covered.clear()  # so that a step of this loop would make it known
            self._lower()

    def _has_left_training(self) -> bool:
        training = self._run.training
        if training is None:
            return self._run.stages.begun_count > 0
        place, has_step = find_outer_loop(find_calls(), training.stage.caller.loops)
        # If an unknown library runs the loop around ``run.step``, we cannot see its end.
        has_known_end = training.trainer or any(training.step_loops)
        return bool(has_known_end and place and not has_step and place not in training.step_loops)

    def step_finished(self) -> None:
        """Lower the protection if a later loop steps, but trains nothing that is saved."""
        training = self._run.training
        optimizers = set(self._optimizers)
        self._optimizers.clear()
        self._updates = 0
        if training is None:
            return
        is_first = training.steps == training.stage.saved_steps + 1
        if is_first or (optimizers and optimizers.isdisjoint(self._is_covered)):
            self._is_covered |= dict.fromkeys(optimizers, _judge_loop(training, optimizers))
        is_covered = any(map(self._is_covered.get, optimizers))
        if is_covered and self._has_lowered:
            self._has_lowered = False
            withdraw_protection(self._run.config)
        elif optimizers and not (is_covered or self._has_lowered):
            self._lower()

    def _lower(self) -> None:
        self._has_lowered = True
        publish_protection(self._run.config, NEVER_RESTORES)


def _judge_loop(training: Training, optimizers: set[Any]) -> bool:
    """Return whether the snapshots cover the loop of this step, and remember that."""
    if is_called_from(_TRAINERS):
        return True
    place, _ = find_outer_loop(find_calls(), training.stage.caller.loops)
    if not (training.step_loops or training.trainer):
        training.step_loops[place] = True
    elif optimizers and place not in training.step_loops:
        groups = [group for optimizer in optimizers for group in optimizer.param_groups]
        trained = [*optimizers, *(weight for group in groups for weight in group["params"])]
        saved_ids = set(map(id, walk_objects(training.parts.values())))
        training.step_loops[place] = not saved_ids.isdisjoint(map(id, trained))
    return training.step_loops.get(place, True)
