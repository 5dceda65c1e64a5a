"""Works out how many batches a prefetcher in the training thread has fetched early. PURE.

A prefetcher fetches more batches for the first step than for later ones. So does a loop that happens to skip a batch in its first step, so
we look for a second sign. Batches are numbered from 1.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import Protocol

CALIBRATION = 8  # ordinary steps after which the answer is final


@dataclass(frozen=True)
class Step:
    received: int  # the newest batch that has reached the training thread
    count: int  # batches that arrived during this step
    at_end: bool  # the source ended after ``received``
    paths: Sequence[Hashable]  # the lines of code that fetched each of them


class Signs(Protocol):
    """What the variables of the script show at the end of a step. Asking may wait for a GPU."""

    def held(self) -> Sequence[int]:
        """Return the recent batches that the training loop has in its variables, in order."""

    def may_buffer(self) -> bool:
        """Whether a running generator or an object stands between the source and the loop."""

    def is_drained(self) -> bool:
        """Whether the batches came through generators that have all ended."""

    def waiting(self, most: int) -> int | None:
        """Return how many batches it keeps for later, up to ``most``. None if we cannot tell."""


class Lookahead:
    """``trained`` is the last batch that training has used. It is only a guess unless ``certain``."""

    def __init__(self) -> None:
        self.trained, self.certain = 0, True
        self.ahead = 0
        self.learned: int | None = None  # the last ``ahead`` that was certain, also from before a restart
        self.calibrating = True
        self.reads_values = False  # the loop holds the batch that it has trained on, so ``Signs.held`` is the answer
        self._per_step = 1
        self._steps: list[Step] = []  # while calibrating
        self._irregular_until = 0  # the batches up to this one were fetched in a step that skipped some

    def step_finished(self, step: Step, signs: Signs) -> None:
        if self.calibrating and (step.count or self._steps):
            self._steps.append(step)
            self._calibrate(step, signs)
        elif self.ahead:
            self._follow(step, signs)
        else:
            self.trained = step.received

    def _calibrate(self, step: Step, signs: Signs) -> None:
        steps = self._steps
        start = next((i for i, one in enumerate(steps) if not one.at_end), len(steps))  # near the end, a prefetcher cannot fill up
        pairs = zip(steps[start:], steps[start + 1 :], strict=False)
        ordinary = [one for before, one in pairs if one.count and not (before.at_end or one.at_end)]
        if not ordinary:
            self._begin(step, signs)
        elif step is ordinary[-1]:
            self._per_step = min(one.count for one in ordinary)
            surplus = max(steps[start].received - self._per_step * (start + 1), steps[start].count - self._per_step)
            later = {path for one in ordinary for path in one.paths}
            first = [path for one in steps[: start + 1] for path in one.paths]
            self._explain(step, signs, surplus, primed=next((i for i, path in enumerate(first) if path in later), len(first)))
            self.calibrating = len(ordinary) < CALIBRATION or not self.certain
        elif self.ahead:
            self._follow(step, signs)
        else:
            self.trained = step.received
        if self.certain and (ordinary or not self.calibrating) and (self.reads_values or not self._irregular_until):
            self.learned = self.ahead
        if len(steps) > 8 * CALIBRATION:  # keep the cost of a step bounded
            self.calibrating = False

    def _begin(self, step: Step, signs: Signs) -> None:
        """Judge a step that we cannot compare with another one yet."""
        if self.certain and step.count <= 1 and self.trained + step.count == step.received:
            self.trained, self.calibrating = step.received, step.at_end or not step.count
            return
        held = signs.held()
        lag = step.received - held[-1] if held else 0
        direct = len(set(step.paths)) == 1 and (held == [step.received] or not (held or signs.may_buffer()))
        self.trained, self.certain = step.received, True
        if step.at_end and signs.is_drained():
            return
        if self.learned == 0 or (direct and self.learned is None):
            self.calibrating = not (step.at_end and step.count > 1) or signs.may_buffer()
        elif self.learned and not lag and not step.at_end:
            self.trained = max(0, step.received - self.learned)
        else:
            self.trained, self.certain = step.received - lag, bool(self.learned and lag)

    def _explain(self, step: Step, signs: Signs, surplus: int, primed: int) -> None:
        """Decide why the first step fetched ``surplus`` more batches. Its first ``primed`` came through code that did not run again."""
        held = signs.held() if surplus > 0 or signs.may_buffer() else []
        lag = step.received - held[-1] if held else 0
        self.ahead, self.certain, self.reads_values = 0, True, False
        if lag and (surplus > 0 or self.learned):
            self.ahead, self.reads_values, self.trained = lag, True, held[-1]
            if step.count != self._per_step or lag != surplus:
                self._irregular_until = step.received
            return
        if surplus <= 0:  # a skipped batch in this step would hide a prefetcher
            self.certain = not (primed or lag or self.learned) or len(self._steps) > 4
        elif primed:
            self.ahead = min(surplus, primed)
        elif held:
            self.certain = held[0] > step.received - step.count
        elif signs.may_buffer():
            waiting = signs.waiting(surplus)
            self.ahead, self.certain = waiting or 0, waiting is not None
        self.trained = step.received
        if self.ahead:
            if self.ahead != surplus:
                self._irregular_until = max(self._irregular_until, self._steps[0].received)
            self.trained = max(0, step.received - self.ahead - step.count)
            self._follow(step, signs)

    def _follow(self, step: Step, signs: Signs) -> None:
        """Move on behind a prefetcher whose depth we know."""
        expected = min(self.trained + self._per_step, step.received)
        draining = step.at_end and step.received - expected < self.ahead
        if step.received - expected != self.ahead and not draining:
            self._irregular_until = step.received
        self.trained = expected if draining else max(0, step.received - self.ahead)
        self.certain = not self._irregular_until if draining else self.trained >= self._irregular_until
        if self.reads_values and (draining or self._irregular_until) and (held := signs.held()):
            self.trained, self.certain = held[-1], True
        elif self._irregular_until:
            self.learned = None  # a restart could not tell whether its first step skips a batch
