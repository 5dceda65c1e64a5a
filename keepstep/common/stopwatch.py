"""Splits the time of a rank into the parts of ``StepTimes``.

It runs at every step, so it only reads the clock and adds numbers. Each moment belongs to one part
at most, and the outermost wins: loading data during an evaluation counts as evaluation.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from functools import wraps
from threading import get_ident
from time import perf_counter
from typing import Any, TypeVar

from keepstep.common.progress import PROGRESS
from keepstep.protocol.report import RankPhase, StepTimes

T = TypeVar("T")
DATA_WAIT, COMMUNICATION, CHECKPOINT, BETWEEN_STEPS, COMPILE = range(2, 7)  # positions in StepTimes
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
        self._totals = [
            math.nan if value is None else value
            for value in vars(earlier or StepTimes(0, 0.0)).values()
        ]
        self._spent: dict[int, float] = {}  # in the current step
        self._part: int | None = None  # running since ``_since``
        self._since = self._step_ended = 0.0
        self._thread: int | None = None  # the one that trains; None before the first step

    def _switch(self, part: int | None) -> None:
        now = self._clock()
        if self._part is not None:
            self._spent[self._part] = self._spent.get(self._part, 0.0) + now - self._since
        self._part = part
        self._since = now

    def phase(self, phase: RankPhase) -> None:
        self._switch(PART_OF_PHASE.get(phase))

    def timed(self, part: int, function: Callable[..., T]) -> Callable[..., T]:
        """Wrap ``function`` so that its time counts as ``part``.

        Calls in other threads do not count: training continues meanwhile.
        """

        @wraps(function)
        def call(*args: Any, **options: Any) -> T:
            if part == DATA_WAIT:
                PROGRESS.batch_wanted()
            if self._part is not None or get_ident() != self._thread:
                return function(*args, **options)
            self._part, self._since = part, self._clock()
            try:
                return function(*args, **options)
            finally:
                self._switch(None)

        return call

    def add(self, part: int, seconds: float) -> None:
        """Count time that was measured elsewhere, such as on a GPU."""
        if self._part is None:
            self._spent[part] = self._spent.get(part, 0.0) + seconds

    def add_share(self, part: int, share: float) -> None:
        """Count a share of the current step's time so far, without snapshots and phases."""
        others = sum(seconds for other, seconds in self._spent.items() if other >= CHECKPOINT)
        self.add(part, share * max(0.0, self._clock() - self._step_ended - others))

    def leave_out_step(self) -> None:
        """Treat the current step like the first one: its time does not count."""
        self._thread = None

    def finish_step(self) -> list[float]:
        """Return the fields of ``StepTimes``, with NaN for a part that was never measured."""
        now = self._clock()
        totals = self._totals
        spent = self._spent
        self._spent = {}
        left = 0.0
        if self._thread is not None:
            left = now - self._step_ended
            totals[0] += 1
            totals[1] += left
        while spent:
            part, seconds = spent.popitem()
            seconds = min(seconds, left)  # a GPU's waits may overlap those of its host
            left -= seconds
            totals[part] = totals[part] + seconds if totals[part] > 0 else seconds
        self._step_ended, self._thread = now, get_ident()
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
