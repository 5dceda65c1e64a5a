"""Compares the first losses after each resume with the job's history.

It runs in the recorder's thread, so no rank waits for it. A loss *jumps* if it is back at the value
with which training began. The metric STAGE numbers the trainings of a job that has several.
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
# We read this many steps from the job's start, from before the resume, and from after it.
START_STEPS = 200
PAST_STEPS = 2000
NEW_STEPS = 200
MAX_METRICS = 16  # that we compare
MAX_NAMED = 3  # that the warning names


@dataclass
class _PendingResume:
    """A resume after ``step`` that may still turn out to be wrong."""

    spec: GroupSpec
    step: int
    new: dict[str, SeriesArray] = field(default_factory=dict)  # the first values since the resume
    old: dict[str, SeriesArray] = field(default_factory=dict)  # the history from before it
    has_new_values: bool = False  # ``new`` has grown since the last comparison
    is_complete: bool = False  # we need no further values
    has_failed: bool = False  # reading the history has failed, and we have logged that


class LossJumpCheck:
    """Warns if a loss jumps after a resume.

    ``warnings``: (the generation before the resume, text) for each resume at which a curve jumped,
    oldest first.
    """

    def __init__(self) -> None:
        self.warnings: list[tuple[int, str]] = []
        self.pending: dict[int, _PendingResume] = {}  # by generation

    def launched(self, spec: GroupSpec, generation: int, step: int) -> None:
        """Expect the metrics of a generation that continues after ``step``.

        With step 0, there is nothing to check: it starts from scratch, or rank 0 runs elsewhere.
        """
        if step:
            self.pending[generation] = _PendingResume(spec, step)

    def add(self, generation: int, first_step: int, metrics: Mapping[str, SeriesArray]) -> None:
        """Take all values that a generation has reported from ``first_step`` on.

        Each call repeats the earlier values, so it replaces them. We keep only the first few of
        each loss, which is all that the comparison needs.
        """
        pending = self.pending.get(generation)
        # Only values that begin right after the restored step matter. That leaves out later chunks
        # of the generation's metrics, and a script that has restored nothing and starts over.
        if pending is None or first_step != pending.step + 1:
            return
        last_step = pending.step + NEW_STEPS
        wanted_count = max(WINDOWS)
        names = [name for name in metrics if is_loss(name)][:MAX_METRICS]
        losses = {
            name: slice_series(metrics[name], 0, last_step)[:wanted_count].copy() for name in names
        }
        # ``compare`` looks at this resume again only if more loss values have arrived.
        known_count = sum(len(series) for name, series in pending.new.items() if name != STAGE)
        if sum(map(len, losses.values())) > known_count:
            pending.has_new_values = True
        stages = slice_series(metrics.get(STAGE, EMPTY), 0, last_step).copy()
        pending.new = losses | {STAGE: stages}
        is_past_last_step = any(series[-1, STEP] >= last_step for series in metrics.values())
        has_enough_values = min(map(len, losses.values()), default=0) == wanted_count
        pending.is_complete = is_past_last_step or has_enough_values

    def compare(self, newest: int) -> None:
        """Compare the added values with the history, and forget the resumes that are decided.

        A resume is decided if a loss has jumped, if we have seen enough values, or if its
        generation is older than ``newest``, and so reports nothing more. Tries again next time if
        storage fails.
        """
        for generation, pending in [*self.pending.items()]:
            try:
                jumps = (
                    self._find_jumps_in_history(generation, pending)
                    if pending.has_new_values
                    else []
                )
            except Exception as error:  # storage libraries raise many types
                if not pending.has_failed:
                    _log.warning(
                        "comparing the metrics of generation %d with their history failed; "
                        "trying again: %s",
                        generation,
                        error,
                    )
                pending.has_failed = True
                continue
            if jumps:
                self.warnings.append((generation - 1, _format_warning(jumps, pending.step)))
            pending.has_new_values = False
            if jumps or pending.is_complete or generation < newest:
                del self.pending[generation]

    def _find_jumps_in_history(self, generation: int, pending: _PendingResume) -> list[LossJump]:
        """Return the jumps between the stored losses of earlier generations and the new ones."""
        spec = pending.spec
        history = SegmentStore(spec.storage_url, before=(spec.attempt, generation))
        starts = history.list_first_steps()
        # The first generation of a retry resumes without a history. We don't use that of the job
        # that it retries, which may have trained with other settings.
        if not starts:
            return []
        first_step = min(starts.values())
        unread_names = pending.new.keys() - pending.old.keys()
        if unread_names:
            pending.old |= read_around_resume(history, unread_names, first_step, pending.step)
        # Each generation that began after the first step has resumed from the step before its own.
        earlier_resumes = [start - 1 for start in starts.values() if start > first_step]
        return find_jumps(pending.old, pending.new, ResumePoint(pending.step, earlier_resumes))


def read_around_resume(
    history: SegmentStore, names: set[str], first: int, resumed: int
) -> dict[str, SeriesArray]:
    """Return the stored series of the metrics ``names`` for two ranges of steps.

    The first range begins at the job's ``first`` step, and shows the loss with which training
    began. The second surrounds the step ``resumed``. The middle of a long job is left out.
    """
    recent_from = max(first, resumed - PAST_STEPS)
    start_range = (first, min(first + START_STEPS, recent_from) - 1)
    recent_range = (recent_from, resumed + NEW_STEPS)
    # Ask for one point per step, so that the overview merges no values.
    parts = [
        history.overview(names, low, high, points=high - low + 1)
        for low, high in (start_range, recent_range)
        if low <= high
    ]
    return {
        name: np.concatenate([EMPTY, *(part.get(name, EMPTY) for part in parts)]) for name in names
    }


def _format_warning(jumps: list[LossJump], step: int) -> str:
    changes = "; ".join(
        f"`{jump.metric}` went from {jump.old:.4g} to {jump.new:.4g}" for jump in jumps[:MAX_NAMED]
    )
    return (
        f"The curve jumped back to its start when training resumed after step {step}: {changes}. "
        "The restart may have lost the weights. "
        "Pass everything that training changes to `run.restore`, and do not reset it afterwards"
    )
