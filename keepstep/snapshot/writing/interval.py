"""Chooses how often to take a snapshot, based on what it costs. PURE.

"auto" is the smallest number of steps between snapshots that keeps their cost under 1 % of the
training time. If that skips steps anyway, it aims for 0.5 %, as long as snapshots stay at most 2 s
apart.

All ranks must take the same steps, because a step counts only if it is complete on all of them. So
rank 0 decides, at fixed steps (see ``network.agreement``). Ranks without a common store decide
alone and use powers of two, so that their steps coincide.
"""

from __future__ import annotations

import math
from collections import deque
from statistics import median

SHARE = 0.01  # of the training time that snapshots may take
# A failure then repeats at most 1 s more, which 200 s of training have saved.
LOW_SHARE = 0.005
SHORT_GAP_S = 2.0
WINDOW = 64  # recent steps considered
FEWEST_STALLS = 3  # to lengthen the interval; with fewer, one slow snapshot would decide
FIRST_DECISION_STEP = 8
STEPS_BETWEEN_DECISIONS = 64


class SnapshotInterval:
    """The snapshot interval ``every``, in steps.

    It is fixed if given, and otherwise adapts to the observed times (in seconds).
    """

    def __init__(self, every: int | None, agreed: bool = True) -> None:
        self.every = every or 1
        self._agreed = agreed
        self.auto = every is None
        self._steps: deque[float] = deque(maxlen=WINDOW)
        self._stalls: deque[float] = deque(maxlen=WINDOW // 4)
        self._sketches: deque[float] = deque(maxlen=WINDOW // 4)
        self._queued = 0  # steps since the last backlog
        self.backlog_s = 0.0  # per step

    def observe_step(self, seconds: float) -> None:
        self._steps.append(seconds)
        self._queued += 1

    def observe_backlog(self, seconds: float) -> None:
        """Add the time that a device still needed to the steps since the last call.

        The host only saw how long it took to queue them.
        """
        queued = max(1, self._queued)  # one step may have two waits
        self.backlog_s = seconds / queued
        for i in range(1, min(queued, len(self._steps)) + 1):
            self._steps[-i] += self.backlog_s
        self._queued = 0

    def observe_stall(self, seconds: float) -> None:
        self._stalls.append(seconds)

    def observe_sketch(self, seconds: float) -> None:
        self._sketches.append(seconds)

    def due(self, step: int) -> bool:
        return step % self.every == 0

    def decide(self) -> int:
        """Return the smallest cheap enough interval; without observations, the current one."""
        if not self.auto or not self._steps or not self._stalls:
            return self.every
        stall = median(self._stalls)
        step = median(self._steps)
        every = smallest_interval(stall, step * SHARE)
        if every > 1 and step > 0:
            # Each snapshot now needs two samples of its own.
            stall += median(self._sketches or [0.0])
            relaxed = min(smallest_interval(stall, step * LOW_SHARE), int(SHORT_GAP_S / step))
            every = max(smallest_interval(stall, step * SHARE), relaxed)
        if len(self._stalls) < FEWEST_STALLS:
            every = min(every, self.every)
        if self._agreed:
            return every
        return 1 << (every - 1).bit_length()  # rounded up to a power of two


def smallest_interval(stall: float, allowed: float) -> int:
    """Return the smallest N for which stall / N is at most ``allowed`` seconds, capped at 2**20."""
    return max(1, min(1 << 20, math.ceil(stall / allowed))) if allowed > 0 else 1 << 20


def is_decision_step(step: int) -> bool:
    """Whether the interval is decided at this step: at 8, 16, 32, and then every 64 steps."""
    if step % STEPS_BETWEEN_DECISIONS == 0:
        return True
    is_power_of_two = step & (step - 1) == 0
    return is_power_of_two and FIRST_DECISION_STEP <= step < STEPS_BETWEEN_DECISIONS
