"""Keeps snapshots away from the last step of an epoch, if the script does more work before the next epoch.

A restart from that step would begin with the next epoch, and skip the validation and the step of the scheduler in between. So that
snapshot is taken one step later. A failure in between repeats the last batch, and everything that follows it.

The same holds for a StatefulDataLoader without such work. It would resume with an empty pass, which a loop over epochs counts as one.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

from keepstep.frameworks.arrays import is_a
from keepstep.position.sources import BATCHES, DISPATCHER, LOADER, can_follow, position_of, progress_of
from keepstep.rank.loops import Epochs, find_epochs
from keepstep.rank.user_code import locals_of, user_frames

_Lines = tuple[CodeType | None, range]
REMEDY = "Move that work before run.step, under a condition for the last batch"
EVERY_STEP = f"Each step is a whole epoch, so a restart skips the work after it once, at {{place}}. {REMEDY}"
SKIPPED = f"Training resumed at the start of an epoch, so the work that ends the epoch before, at {{place}}, was skipped. {REMEDY}"
AT_END = (
    "Training resumed after the last batch of an epoch, so the loader's first pass was empty. Check that the code at {place} ran once for "
    "each epoch. If it did not, let run.steps end the loop over epochs"
)


class EpochEnds:
    """``is_now``: the newest step is followed by such work. ``stage_loops``: see ``Caller.loops``. ``warn`` takes a key and a text."""

    def __init__(
        self, parts: Mapping[str, Any], world_size: int, stage_loops: Collection[tuple[str, int]], warn: Callable[[str, str], None]
    ) -> None:
        followed = [part for part in parts.values() if not is_a(part, LOADER) or can_follow(part)]
        self._sources = [part for part in followed if _has_common_ends(part, world_size)]
        self._others = [part for part in followed if is_a(part, LOADER) and not _has_common_ends(part, world_size)]
        self._stage_loops, self._warn = stage_loops, warn
        self._positions = [*map(_position, self._sources)]
        self._place: str | None = None  # of that work
        self._loop: _Lines = (None, range(0))  # over batches
        self._until_done: _Lines = (None, range(0))  # from that loop to the end of the work
        self._was_end = self.is_now = False

    def first_step(self, resumed: bool) -> None:
        """Read the loops around the call of ``run.step``."""
        frames = user_frames() if self._sources or resumed else []
        frames = [frame for frame in frames if os.path.isfile(frame.f_code.co_filename)]  # not `python -c` or a generated wrapper
        has_loader = any(is_a(source, LOADER) for source in (*self._sources, *self._others))
        with contextlib.suppress(OSError, ValueError, SyntaxError, RecursionError):
            files = [os.path.abspath(frame.f_code.co_filename) for frame in frames]
            calls = [
                (Path(file).read_text(errors="replace"), frame.f_lineno, [line for name, line in self._stage_loops if name == file])
                for file, frame in zip(files, frames, strict=True)
            ]
            if (epochs := find_epochs(calls, even_without_work=has_loader)) is not None:
                self._follow(epochs, frames[epochs.loop_call], frames[epochs.work_call], resumed)

    def _follow(self, epochs: Epochs, loop: FrameType, work: FrameType, resumed: bool) -> None:
        place = f"{os.path.basename(work.f_code.co_filename)}:{epochs.work.start}"
        self._place = place if self._sources else None
        self._loop, self._until_done = (loop.f_code, epochs.loop), (work.f_code, range(work.f_lineno, epochs.work.stop))
        index = locals_of(loop).get(epochs.counter) if resumed and epochs.work else None
        if type(index) is int and index == 0:  # its epochs are not those of a source
            self._warn(place, SKIPPED.format(place=place))
        elif resumed and any(progress_of(loader)[0].began_at_end for loader in self._others):
            self._warn(place, AT_END.format(place=place))

    def step_finished(self) -> None:
        if self._place is None:
            return
        before, self._positions = self._positions, [*map(_position, self._sources)]
        moves = zip(self._sources, before, self._positions, strict=True)
        # Validation data goes from one end to the next between two steps.
        is_end = any(now != old and now[1] and (not old[1] or _length(source) == 1 == len(self._sources)) for source, old, now in moves)
        if is_end and self._was_end:
            self._warn(self._place, EVERY_STEP.format(place=self._place))
        self.is_now, self._was_end = is_end and not self._was_end, is_end

    def delays_stop(self) -> bool:
        """Whether the script asks from within the last batch of an epoch. If it asks after all that work, the step can be saved now."""
        if not self.is_now or _runs(self._loop):
            return self.is_now
        self.is_now = _runs(self._until_done)
        return False


def _runs(lines: _Lines) -> bool:
    return any(frame.f_code is lines[0] and frame.f_lineno in lines[1] for frame in user_frames())


def _has_common_ends(part: Any, world_size: int) -> bool:
    """Whether it is data whose epochs end at the same step on all ranks."""
    if position_of(part):
        return world_size == 1 or is_a(part, DISPATCHER) or _length(part) is not None
    if is_a(part, LOADER):
        return _length(part) is not None and (world_size == 1 or is_a(part.sampler, "torch.utils.data.DistributedSampler"))
    return is_a(part, BATCHES)


def _length(source: Any) -> int | None:
    try:
        return len(source)
    except (TypeError, NotImplementedError):
        return None


def _position(source: Any) -> tuple[Any, bool]:
    """Return (a value that changes with each batch, whether it is between two epochs)."""
    if position := position_of(source):
        return position.feed.used(), position.is_between_epochs()
    if is_a(source, BATCHES):
        state = source.state_dict()
        return (state["epoch"], state["sample"]), not state["sample"]
    feed, count = progress_of(source)
    return feed.used(), count in (0, len(source))
