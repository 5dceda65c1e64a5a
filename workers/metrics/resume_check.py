"""Compares the first losses after each resume with the job's history.

It runs in the recorder's thread, so no rank waits for it.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np

from workers.contract.group_spec import GroupSpec
from workers.metrics.history import SegmentStore
from workers.metrics.loss_jumps import STAGE, WINDOWS, LossJump, ResumePoint, find_jumps, is_loss
from workers.metrics.series import EMPTY, STEP, SeriesArray, slice_series

_log = logging.getLogger(__name__)
# To read: the job's first steps, those before the resume, those after it.
START_STEPS = 200
PAST_STEPS = 2000
NEW_STEPS = 200
# To compare; to name in the warning.
MAX_METRICS = 16
MAX_NAMED = 3


@dataclass
class _PendingResume:
    """A resume after ``step`` that may still turn out to be wrong."""

    spec: GroupSpec
    step: int
    new: dict[str, SeriesArray] = field(default_factory=dict)
    old: dict[str, SeriesArray] = field(default_factory=dict)
    changed: bool = False  # ``new``, since the last comparison
    complete: bool = False
    failed: bool = False


class LossJumpCheck:
    """Warns if a loss jumps after a resume.

    ``warnings``: (the generation before the resume, text) for each resume at which a curve jumped,
    oldest first.
    """

    def __init__(self) -> None:
        self.warnings: list[tuple[int, str]] = []
        self.pending: dict[int, _PendingResume] = {}  # by generation

    def launched(self, spec: GroupSpec, generation: int, step: int) -> None:
        """Expect the metrics of a generation that continues after ``step``. 0: from scratch, or
        rank 0 runs on another node.
        """
        if step:
            self.pending[generation] = _PendingResume(spec, step)

    def add(self, generation: int, first_step: int, metrics: Mapping[str, SeriesArray]) -> None:
        """Take all values that a generation has reported from ``first_step`` on."""
        pending = self.pending.get(generation)
        # Also if the script has restored nothing.
        if pending is None or first_step != pending.step + 1:
            return
        names = [*filter(is_loss, metrics)][:MAX_METRICS]
        new = {
            name: slice_series(metrics.get(name, EMPTY), 0, pending.step + NEW_STEPS)[
                : WINDOWS[-1]
            ].copy()
            for name in names
        }
        pending.changed |= sum(map(len, new.values())) > sum(
            len(pending.new[name]) for name in pending.new.keys() - {STAGE}
        )
        pending.new = new | {
            STAGE: slice_series(metrics.get(STAGE, EMPTY), 0, pending.step + NEW_STEPS).copy()
        }
        late = any(series[-1, STEP] >= pending.step + NEW_STEPS for series in metrics.values())
        pending.complete = late or min(map(len, new.values()), default=0) == WINDOWS[-1]

    def compare(self, newest: int) -> None:
        """Compare what has been added.

        Generations before ``newest`` report nothing more. Tries again next time if storage fails.
        """
        for generation, pending in [*self.pending.items()]:
            try:
                jumps = self._jumps(generation, pending) if pending.changed else []
            except Exception as error:  # storage libraries raise many types
                if not pending.failed:
                    _log.warning(
                        "comparing the metrics of generation %d with their history failed; "
                        "trying again: %s",
                        generation,
                        error,
                    )
                pending.failed = True
                continue
            if jumps:
                self.warnings.append((generation - 1, _warning(jumps, pending.step)))
            pending.changed = False
            if jumps or pending.complete or generation < newest:
                del self.pending[generation]

    def _jumps(self, generation: int, pending: _PendingResume) -> list[LossJump]:
        spec = pending.spec
        history = SegmentStore(spec.storage_url, before=(spec.attempt, generation))
        starts = history.starts()
        if not starts:  # a retry has a history of its own, and may train with other settings
            return []
        names = pending.new.keys() - pending.old.keys()
        if names:
            pending.old |= read_around_resume(history, names, min(starts.values()), pending.step)
        earlier = [first - 1 for first in starts.values() if first > min(starts.values())]
        return find_jumps(pending.old, pending.new, ResumePoint(pending.step, earlier))


def read_around_resume(
    history: SegmentStore, names: set[str], first: int, resumed: int
) -> dict[str, SeriesArray]:
    """Return the values of the job's first steps, and those around the resume."""
    border = max(first, resumed - PAST_STEPS)
    ranges = ((first, min(first + START_STEPS, border) - 1), (border, resumed + NEW_STEPS))
    parts = [
        history.overview(names, low, high, high - low + 1) for low, high in ranges if low <= high
    ]
    return {
        name: np.concatenate([EMPTY, *(part.get(name, EMPTY) for part in parts)]) for name in names
    }


def _warning(jumps: list[LossJump], step: int) -> str:
    changes = "; ".join(
        f"`{jump.metric}` went from {jump.old:.4g} to {jump.new:.4g}" for jump in jumps[:MAX_NAMED]
    )
    return (
        f"The curve jumped back to its start when training resumed after step {step}: {changes}. "
        "The restart may have lost the weights. "
        "Pass everything that training changes to `run.restore`, and do not reset it afterwards"
    )
