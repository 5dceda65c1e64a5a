"""Keeps snapshots away from the last step of an epoch, if the script does more work before the next epoch.

A restart from that step would begin with the next epoch, and skip the validation and the step of the scheduler in between. So that
snapshot is taken one step later. A failure in between repeats the last batch, and everything that follows it.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

from keepstep.frameworks.arrays import is_a
from keepstep.position.sources import BATCHES, LOADER
from keepstep.rank.loops import Epochs, find_epochs
from keepstep.rank.user_code import locals_of, user_frames

REMEDY = "Move that work before run.step, under a condition for the last batch"
EVERY_STEP = f"Each step is a whole epoch, so a restart skips the work after it once, at {{place}}. {REMEDY}"
SKIPPED = f"Training resumed at the start of an epoch, so the work that ends the epoch before, at {{place}}, was skipped. {REMEDY}"


class EpochEnds:
    """``is_now``: the newest step is followed by such work. ``stage_loops``: see ``Caller.loops``. ``warn`` takes a key and a text."""

    def __init__(self, parts: Mapping[str, Any], stage_loops: Collection[tuple[str, int]], warn: Callable[[str, str], None]) -> None:
        self._sources = [part for part in parts.values() if is_a(part, BATCHES, LOADER)]
        self._stage_loops, self._warn = stage_loops, warn
        self._positions = [*map(_position, self._sources)]
        self._place: str | None = None  # of that work
        self._was_end = self.is_now = False

    def first_step(self, resumed: bool) -> None:
        """Read the loops around the call of ``run.step``."""
        frames = user_frames() if self._sources or resumed else []
        with contextlib.suppress(OSError, ValueError, SyntaxError, RecursionError):
            files = [os.path.abspath(frame.f_code.co_filename) for frame in frames]
            calls = [
                (Path(file).read_text(errors="replace"), frame.f_lineno, [line for name, line in self._stage_loops if name == file])
                for file, frame in zip(files, frames, strict=True)
            ]
            if (epochs := find_epochs(calls)) is not None:
                self._follow(epochs, f"{os.path.basename(files[epochs.work_call])}:{epochs.work_line}", locals_of(frames[epochs.loop_call]))

    def _follow(self, epochs: Epochs, place: str, variables: dict[str, Any]) -> None:
        if self._sources:
            self._place = place
        elif type(index := variables.get(epochs.counter)) is int and index == 0:  # we cannot see where its epochs end
            self._warn(place, SKIPPED.format(place=place))

    def step_finished(self) -> None:
        if self._place is None:
            return
        before, self._positions = self._positions, [*map(_position, self._sources)]
        is_end = any(now != old and now[1] for old, now in zip(before, self._positions, strict=True))
        if is_end and self._was_end:
            self._warn(self._place, EVERY_STEP.format(place=self._place))
        self.is_now, self._was_end = is_end and not self._was_end, is_end


def _position(source: Any) -> tuple[Any, bool]:
    """Return (a value that changes with each batch, whether an epoch has just ended)."""
    if is_a(source, BATCHES):
        state = source.state_dict()
        return (state["epoch"], state["sample"]), not state["sample"]
    count = getattr(source._iterator, "_num_yielded", 0)
    return (id(source._iterator), count), hasattr(source.dataset, "__len__") and count == len(source)
