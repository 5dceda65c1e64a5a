"""Decides when to look for state that is not saved, and warns about it.

We look at the parts and the script's variables after the first step, and again at snapshots: soon
at first, then at growing distances. What changed between two looks and is not in that snapshot gets
a warning.
"""

from __future__ import annotations

import sys
import time
import weakref
from collections.abc import Callable, Collection
from typing import Any

from keepstep.common.user_code import find_calls
from keepstep.diagnostics import advice
from keepstep.diagnostics.object_walk import CandidateKind, ObjectWalker, StateCandidate
from keepstep.diagnostics.rule import ObjectMark, SnapshotTrees, StateInspection, mark_object
from keepstep.diagnostics.script_analysis import ScriptAnalysis
from keepstep.frameworks.base import FrameworkAdapter

LONGEST_GAP_S = 600.0  # between two looks
LARGE = 3000  # objects in a walk; with more, we look less often
EXTRA_LOOKS = 8  # for new optimizers; a script may create one at every step
MAX_WARNINGS = 8


class UnsavedStateWatch:
    """Watches one training. ``warn`` takes a key and a text. ``step`` is the restored step.

    ``in_place`` names the plain parts that a restart fills in place. It may shrink."""

    def __init__(
        self,
        framework: FrameworkAdapter,
        warn: Callable[[str, str], None],
        step: int,
        in_place: Collection[str] = (),
    ) -> None:
        self._framework = framework
        self._warn = warn
        self._start = step
        self._in_place = in_place
        # Objects whose attributes a callback of ours saves; None in a plain loop.
        self.owners: list[Any] | None = None
        self._step = step  # the newest finished one
        self._script = ScriptAnalysis()
        self._marks: dict[str, ObjectMark] = {}
        self._looked = 0
        self._looked_at = 0.0
        self._next = 0
        self._first = step + (2 if step else 1)  # a restart's first step has no time to lose
        # With the first step that each trained.
        self._optimizers: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        self._new_optimizer = False
        self._extra_looks = EXTRA_LOOKS
        self._warned: set[str] = set()

    def step_finished(self) -> None:
        self._step += 1
        # Its optimizers include those of a loop before this stage.
        if self._step == self._start + 1:
            return
        for optimizer in self._framework.stepped_optimizers():
            if optimizer not in self._optimizers:
                self._optimizers[optimizer] = self._step
                if self._extra_looks and not self._new_optimizer:
                    self._new_optimizer, self._extra_looks = True, self._extra_looks - 1

    def look_if_due(self, step: int, parts: dict[str, Any], trees: SnapshotTrees | None) -> None:
        """Look for unsaved state if a check is due.

        Call it at each step: with the trees of its snapshot, if it has one, and then without.

        It never raises.
        """
        if (
            step < self._first
            or step == self._looked
            or (self._looked and (trees is None or not self._is_due(step)))
        ):
            return
        try:
            self._look(step, parts, trees)
        except Exception as error:
            # The script's objects can be anything, and a check must not end training.
            print(
                f"keepstep: Could not check at step {step} that all state is saved: {error!r}",
                file=sys.stderr,
                flush=True,
            )
            self._next = 16 * step
            self._new_optimizer = False
        self._looked = step
        self._looked_at = time.monotonic()

    def _is_due(self, step: int) -> bool:
        return (
            step >= self._next
            or self._new_optimizer
            or time.monotonic() - self._looked_at > LONGEST_GAP_S
        )

    def _variables(self) -> list[tuple[str, Any]]:
        """Return the local and global variables of the user's running code."""
        calls = find_calls()
        for call in calls:
            self._script.read(call.file, [other for other in calls if other.file == call.file])
        scopes = [call.local_variables or {} for call in calls] + [
            call.global_variables for call in calls
        ]
        unique = {
            (name, id(value)): (name, value)
            for scope in scopes
            for name, value in list(scope.items())
            if not name.startswith("__")
        }
        return list(unique.values())

    def _look(self, step: int, parts: dict[str, Any], trees: SnapshotTrees | None) -> None:
        variables = self._variables()
        walk = ObjectWalker(self._script, in_trainer=self.owners is not None)
        walk.parts(parts, self.owners or ())
        walk.variables(variables)
        seen = {id(found.value) for found in walk.found}
        hidden = [
            one
            for one in self._framework.stepped_optimizers()
            if id(one) not in seen and self._optimizers.get(one, step) <= self._looked
        ]
        walk.variables((type(one).__name__, one) for one in hidden)
        self._next = (
            self._start + (step - self._start) * (2 if len(walk) < LARGE else 16)
            if self._looked
            else 0
        )
        listed = self._framework.saved_variables(parts)
        look = StateInspection(
            self._script, walk, parts, trees, {id(variable) for variable in listed}, self._in_place
        )
        before = self._marks
        self._marks = {}
        lost = []
        for found in look.candidates():
            self._marks[found.place.path] = now = mark_object(found)
            if trees is not None and self._is_lost(
                look, found, before.get(found.place.path), now, step
            ):
                lost.append(found)
        self._new_optimizer &= trees is None
        for key, text in advice.build_warnings(lost, parts, step):
            if key not in self._warned and len(self._warned) < MAX_WARNINGS:
                self._warned.add(key)
                self._warn(key, text)

    def _is_lost(
        self,
        look: StateInspection,
        found: StateCandidate,
        before: ObjectMark | None,
        now: ObjectMark,
        step: int,
    ) -> bool:
        # We saw it train.
        if found.kind is CandidateKind.OPTIMIZER and found.value in self._optimizers:
            place = found.place
            is_new = before is None or before.owner() is not found.value
            # A method may create one at each step.
            is_attribute = place.path != place.variable and not place.library
            if (is_new and is_attribute) or not self._script.overwritten.isdisjoint(place.keys):
                return False
            # One without state is lost only if a restart would come up with the one that it
            # replaced.
            late = is_new and self._optimizers[found.value] > max(self._looked, self._start + 2)
            return (late and bool(found.place.variable)) or not look.is_saved(found, before, now)
        changed = look.is_looped_over(found) or (
            before is not None and look.changed(found, before, now, step - self._looked)
        )
        return changed and not look.is_saved(found, before, now)
