"""Decides when to look for state that is not saved, and warns about it.

We look at the parts and the script's variables after the first step, and again at snapshots: soon
at first, then at growing distances. What changed between two looks and is not in that snapshot gets
a warning.

A *look* walks the objects that may be state, and takes a *mark* of each: a small sample to compare
at the next look. ``trees`` is the state in the current step's snapshot. An object's
``location.variable`` is the script's variable that leads to it, or empty if a part of
``run.restore`` leads to it.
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
LARGE_WALK = 3000  # objects in a walk; with more, we look less often
EXTRA_LOOKS = 8  # for new optimizers; a script may create one at every step
MAX_WARNINGS = 8
# The factors by which the count of steps grows from one look to the next.
BACKOFF = 2
LONG_BACKOFF = 16  # after a large walk or an error


class UnsavedStateWatch:
    """Watches one training for state that is not saved.

    ``warn`` takes a key and a text. ``step`` is the restored step. ``in_place`` names the plain
    parts that a restart fills in place, and its owner may remove names later.
    """

    def __init__(
        self,
        framework: FrameworkAdapter,
        warn: Callable[[str, str], None],
        step: int,
        in_place: Collection[str] = (),
    ) -> None:
        self._framework = framework
        self._warn = warn
        self._restored_step = step
        self._in_place = in_place
        # Objects whose attributes a callback of ours saves; None in a plain loop.
        self.owners: list[Any] | None = None
        self._step = step  # the newest finished one
        self._script = ScriptAnalysis()
        self._marks: dict[str, ObjectMark] = {}  # from the last look, by path
        self._last_look_step = 0  # 0 before the first look
        self._last_look_at = 0.0
        self._next_look_step = 0
        # Look after the first step. After a restart, wait for the second one, so that the look does
        # not slow down the recovery.
        self._first_look_step = step + (2 if step else 1)
        self._first_step_by_optimizer: weakref.WeakKeyDictionary[Any, int] = (
            weakref.WeakKeyDictionary()
        )
        self._has_new_optimizer = False
        self._extra_looks_left = EXTRA_LOOKS
        self._warned_keys: set[str] = set()

    def step_finished(self) -> None:
        """Count the step, and ask for an extra look if a new optimizer has trained."""
        self._step += 1
        # The optimizers of the first step include those of a loop before this stage.
        if self._step == self._restored_step + 1:
            return
        for optimizer in self._framework.stepped_optimizers():
            if optimizer not in self._first_step_by_optimizer:
                self._first_step_by_optimizer[optimizer] = self._step
                # The flag makes the next snapshot get a look. Such looks are limited, because a
                # script may create a new optimizer at every step.
                if self._extra_looks_left and not self._has_new_optimizer:
                    self._has_new_optimizer = True
                    self._extra_looks_left -= 1

    def look_if_due(self, step: int, parts: dict[str, Any], trees: SnapshotTrees | None) -> None:
        """Look for unsaved state if a check is due.

        Call it at each step: with the trees of its snapshot, if it has one, and then without.

        It never raises.
        """
        if step < self._first_look_step or step == self._last_look_step:
            return
        # The first look needs no snapshot, because it only has to mark the objects.
        is_first_look = not self._last_look_step
        if not is_first_look and (trees is None or not self._is_due(step)):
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
            self._next_look_step = LONG_BACKOFF * step
            self._has_new_optimizer = False
        self._last_look_step = step
        self._last_look_at = time.monotonic()

    def _is_due(self, step: int) -> bool:
        return (
            step >= self._next_look_step
            or self._has_new_optimizer
            or time.monotonic() - self._last_look_at > LONGEST_GAP_S
        )

    def _read_variables(self) -> list[tuple[str, Any]]:
        """Return the local and global variables of the user's running code, as (name, value).

        Also analyze the source files of that code, to learn which variables each step overwrites.
        """
        user_frames = find_calls()
        for user_frame in user_frames:
            self._script.read(
                user_frame.file, [other for other in user_frames if other.file == user_frame.file]
            )
        scopes = [user_frame.local_variables or {} for user_frame in user_frames]
        scopes += [user_frame.global_variables for user_frame in user_frames]
        # The frames of one module share their globals, so drop the duplicates.
        unique = {
            (name, id(value)): (name, value)
            for scope in scopes
            for name, value in list(scope.items())
            if not name.startswith("__")
        }
        return list(unique.values())

    def _look(self, step: int, parts: dict[str, Any], trees: SnapshotTrees | None) -> None:
        """Mark the objects that may be state, and warn about those that ``trees`` should hold."""
        walk = self._walk_objects(step, parts)
        if self._last_look_step:
            # The steps since the restore must grow by this factor before the next look. A walk over
            # many objects costs more, so it is repeated less often.
            backoff = BACKOFF if len(walk) < LARGE_WALK else LONG_BACKOFF
            self._next_look_step = self._restored_step + (step - self._restored_step) * backoff
        else:
            self._next_look_step = 0  # the second look comes with the next snapshot

        # The adapter copies these live objects, so they are known to be saved.
        saved_variables = self._framework.saved_variables(parts)
        saved_ids = {id(variable) for variable in saved_variables}
        inspection = StateInspection(self._script, walk, parts, trees, saved_ids, self._in_place)
        earlier_marks = self._marks
        self._marks = {}
        lost = []
        for candidate in inspection.candidates():
            before = earlier_marks.get(candidate.location.path)
            now = mark_object(candidate)
            self._marks[candidate.location.path] = now
            if trees is not None and self._is_lost(inspection, candidate, before, now, step):
                lost.append(candidate)
        # Only a look with a snapshot can judge a new optimizer, so the extra look is now done.
        if trees is not None:
            self._has_new_optimizer = False

        for key, text in advice.build_warnings(lost, parts, step):
            if key not in self._warned_keys and len(self._warned_keys) < MAX_WARNINGS:
                self._warned_keys.add(key)
                self._warn(key, text)

    def _walk_objects(self, step: int, parts: dict[str, Any]) -> ObjectWalker:
        """Walk the parts, the script's variables, and the optimizers that neither leads to."""
        variables = self._read_variables()
        walk = ObjectWalker(self._script, in_trainer=self.owners is not None)
        walk.walk_parts(parts, self.owners or ())
        walk.walk_variables(variables)
        found_ids = {id(candidate.value) for candidate in walk.candidates}
        # The adapter knows each optimizer that has made a step. Add those that the walk has missed,
        # but only if they already trained at the last look: a script may create a new one at every
        # step.
        hidden_optimizers = [
            optimizer
            for optimizer in self._framework.stepped_optimizers()
            if id(optimizer) not in found_ids
            and self._first_step_by_optimizer.get(optimizer, step) <= self._last_look_step
        ]
        walk.walk_variables(
            (type(optimizer).__name__, optimizer) for optimizer in hidden_optimizers
        )
        return walk

    def _is_lost(
        self,
        inspection: StateInspection,
        candidate: StateCandidate,
        before: ObjectMark | None,
        now: ObjectMark,
        step: int,
    ) -> bool:
        """Whether training changes the object, and a restart would not get it back.

        ``before`` is None if the last look found nothing at its path.
        """
        if (
            candidate.kind is CandidateKind.OPTIMIZER
            and candidate.value in self._first_step_by_optimizer
        ):
            return self._is_optimizer_lost(inspection, candidate, before, now)
        steps_since_look = step - self._last_look_step
        # A loader that the training loop runs over has moved on, although its mark cannot show
        # that.
        has_changed = inspection.is_looped_over(candidate) or (
            before is not None and inspection.has_changed(candidate, before, now, steps_since_look)
        )
        return has_changed and not inspection.is_saved(candidate, before, now)

    def _is_optimizer_lost(
        self,
        inspection: StateInspection,
        candidate: StateCandidate,
        before: ObjectMark | None,
        now: ObjectMark,
    ) -> bool:
        """Whether a restart would not get back an optimizer that we have seen train."""
        location = candidate.location
        # The optimizer is new if the last look found no object at its path, or another one.
        is_new = before is None or before.owner() is not candidate.value
        is_attribute = location.path != location.variable and not location.is_from_library
        # An optimizer that is created again at each step carries nothing to the next one, so it
        # cannot be lost. We assume that of a new optimizer in an attribute, and of one under a name
        # that the script's source sets afresh in each step (``overwritten``).
        if (is_new and is_attribute) or not self._script.overwritten.isdisjoint(location.keys):
            return False
        first_watched_step = self._restored_step + 2  # ``step_finished`` ignores the first step
        first_step = self._first_step_by_optimizer[candidate.value]
        began_late = is_new and first_step > max(self._last_look_step, first_watched_step)
        # If the script has switched to this optimizer late, a restart would come up with the one
        # that it replaced. Then it is lost even if it has no state.
        if began_late and location.variable:
            return True
        return not inspection.is_saved(candidate, before, now)
