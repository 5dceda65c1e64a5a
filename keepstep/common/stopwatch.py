"""Splits the time of a rank into the parts of ``StepTimes``, and shows its progress between steps.

It runs at every step, so it only reads the clock and adds numbers. Each moment belongs to one part
at most, and the outermost wins: loading data during an evaluation counts as evaluation. Progress
goes to the status page, so that a long evaluation does not look like a hang.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from functools import wraps
from threading import get_ident, get_native_id
from time import perf_counter
from typing import Any, TypeVar

from keepstep.protocol.report import RankPhase, StepTimes
from keepstep.protocol.status_page import StatusPage

T = TypeVar("T")


class ProgressHeartbeat:
    """Shows progress between two steps on the status page. Does nothing until ``attach``."""

    def __init__(self) -> None:
        self._status_page: StatusPage | None = None
        self._training_thread_id = 0

    def attach(self, status_page: StatusPage | None) -> None:
        """Use ``status_page`` from now on. Call it in the thread that trains."""
        self._status_page = status_page
        self._training_thread_id = get_native_id()

    def show(self) -> None:
        """Record that the trainer has finished a batch, or a resize has read an old rank."""
        if self._status_page is not None:
            self._status_page.progress()

    def batch_wanted(self) -> None:
        """Record that a batch is requested, if the training thread is the one that asks.

        Other threads and processes do not count, because they may keep loading while it hangs.
        """
        if get_native_id() == self._training_thread_id:
            self.show()


PROGRESS = ProgressHeartbeat()  # one for the process, because data loaders do not know the run


# These are positions of fields in ``StepTimes``. A "part" below is one of the last five.
_STEP_COUNT, _TOTAL_SECONDS = range(2)
DATA_WAIT, COMMUNICATION, CHECKPOINT, BETWEEN_STEPS, COMPILE = range(2, 7)
PART_OF_PHASE = {
    RankPhase.SAVE: CHECKPOINT,
    RankPhase.RESTORE: CHECKPOINT,
    RankPhase.EVAL: BETWEEN_STEPS,
    RankPhase.PAUSED: BETWEEN_STEPS,
    RankPhase.COMPILE: COMPILE,
}


class StepStopwatch:
    """Measures from the end of the first step on. ``clock`` returns seconds."""

    def __init__(self, clock: Callable[[], float] = perf_counter) -> None:
        self._clock = clock
        self.reset()

    def reset(self, earlier: StepTimes | None = None) -> None:
        """Start from zero, or from the times of an earlier process of the rank."""
        # The fields of ``StepTimes`` in order. NaN marks a part that was never measured.
        self._totals = [
            math.nan if value is None else value
            for value in vars(earlier or StepTimes(0, 0.0)).values()
        ]
        self._step_seconds_by_part: dict[int, float] = {}
        self._current_part: int | None = None
        self._part_started_at = 0.0
        self._last_step_ended_at = 0.0
        self._training_thread: int | None = None  # None before the first step

    def _switch_part(self, part: int | None) -> None:
        """Book the time of the current part, and begin to measure ``part``."""
        now = self._clock()
        if self._current_part is not None:
            earlier_s = self._step_seconds_by_part.get(self._current_part, 0.0)
            self._step_seconds_by_part[self._current_part] = earlier_s + now - self._part_started_at
        self._current_part = part
        self._part_started_at = now

    def phase(self, phase: RankPhase) -> None:
        """Count the time from now on toward the part that belongs to ``phase``, if it has one."""
        self._switch_part(PART_OF_PHASE.get(phase))

    def timed(self, part: int, function: Callable[..., T]) -> Callable[..., T]:
        """Wrap ``function`` so that its time counts as ``part``.

        Calls in other threads do not count: training continues meanwhile.
        """

        @wraps(function)
        def call(*args: Any, **options: Any) -> T:
            # Asking for a batch also shows the agent that the rank does not hang.
            if part == DATA_WAIT:
                PROGRESS.batch_wanted()
            # Inside another part, the time already counts for that one.
            if self._current_part is not None or get_ident() != self._training_thread:
                return function(*args, **options)
            self._current_part = part
            self._part_started_at = self._clock()
            try:
                return function(*args, **options)
            finally:
                self._switch_part(None)

        return call

    def add(self, part: int, seconds: float) -> None:
        """Count time that was measured elsewhere, such as on a GPU."""
        if self._current_part is None:
            self._step_seconds_by_part[part] = self._step_seconds_by_part.get(part, 0.0) + seconds

    def finish_step(self) -> list[float]:
        """Add the step that has just ended to the totals, and return them.

        They are the fields of ``StepTimes``, with NaN for a part that was never measured.
        """
        now = self._clock()
        totals = self._totals
        seconds_by_part = self._step_seconds_by_part
        self._step_seconds_by_part = {}
        unassigned_s = 0.0
        if self._training_thread is not None:  # the first step does not count
            unassigned_s = now - self._last_step_ended_at
            totals[_STEP_COUNT] += 1
            totals[_TOTAL_SECONDS] += unassigned_s
        # Hand out the step's time to its parts, but never more than the step has taken.
        while seconds_by_part:
            part, seconds = seconds_by_part.popitem()
            seconds = min(seconds, unassigned_s)  # a GPU's waits may overlap those of its host
            unassigned_s -= seconds
            # The comparison is false for NaN, so the first measurement replaces it.
            totals[part] = totals[part] + seconds if totals[part] > 0 else seconds
        self._last_step_ended_at = now
        self._training_thread = get_ident()
        return totals


STOPWATCH = StepStopwatch()  # one for the process, because data loaders do not know the run


def timed(source: Iterable[T]) -> Iterator[T]:
    """Yield the items of ``source``, and count the time that they take as waiting for data:
    ``for batch in timed(source):``.

    ``Batches`` of arrays and torch's data loaders are measured without it.
    """
    items = STOPWATCH.timed(DATA_WAIT, lambda: iter(source))()
    fetch = STOPWATCH.timed(DATA_WAIT, items.__next__)
    while True:
        try:
            batch = fetch()
        except StopIteration:
            return
        yield batch
