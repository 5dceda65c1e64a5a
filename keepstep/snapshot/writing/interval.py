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
MAX_INTERVAL = 1 << 20  # steps


class SnapshotInterval:
    """The snapshot interval ``every``, in steps.

    It is fixed if given, and otherwise adapts to the observed times (in seconds). A *stall* is the
    time that a snapshot pauses training. A *sketch* is a sample of the state for verification.
    ``agreed`` says that rank 0 decides for all ranks.
    """

    def __init__(self, every: int | None, agreed: bool = True) -> None:
        self.every = every or 1
        self._is_agreed = agreed
        self.auto = every is None
        self._step_times: deque[float] = deque(maxlen=WINDOW)
        self._stall_times: deque[float] = deque(maxlen=WINDOW // 4)
        self._sketch_times: deque[float] = deque(maxlen=WINDOW // 4)
        self._steps_since_backlog = 0
        self.backlog_s = 0.0  # per step

    def observe_step(self, seconds: float) -> None:
        self._step_times.append(seconds)
        self._steps_since_backlog += 1

    def observe_backlog(self, seconds: float) -> None:
        """Add a wait for the device to the times of the steps since the last call, in equal parts.

        A device runs behind the host, so the measured step times only show how long it took to
        queue the work. ``seconds`` is how long the device then needed to finish it.
        """
        # The count is 0 at a second wait in one step.
        queued_steps = max(1, self._steps_since_backlog)
        self.backlog_s = seconds / queued_steps
        for i in range(1, min(queued_steps, len(self._step_times)) + 1):
            self._step_times[-i] += self.backlog_s
        self._steps_since_backlog = 0

    def observe_stall(self, seconds: float) -> None:
        self._stall_times.append(seconds)

    def observe_sketch(self, seconds: float) -> None:
        self._sketch_times.append(seconds)

    def due(self, step: int) -> bool:
        return step % self.every == 0

    def decide(self) -> int:
        """Return the smallest cheap enough interval; without observations, the current one."""
        if not self.auto or not self._step_times or not self._stall_times:
            return self.every
        stall_s = median(self._stall_times)
        step_s = median(self._step_times)
        every = smallest_interval(stall_s, step_s * SHARE)
        if every > 1 and step_s > 0:
            # Verification samples the state at each snapshot, and again after the next step. With a
            # snapshot at every step, one sample serves both. Once steps are skipped, each snapshot
            # needs two of its own, so that cost counts too.
            stall_s += median(self._sketch_times or [0.0])
            # Aim for the lower share, as long as snapshots stay close together.
            relaxed = min(smallest_interval(stall_s, step_s * LOW_SHARE), int(SHORT_GAP_S / step_s))
            every = max(smallest_interval(stall_s, step_s * SHARE), relaxed)
        # With so few measurements, one slow snapshot must not lengthen the interval.
        if len(self._stall_times) < FEWEST_STALLS:
            every = min(every, self.every)
        if self._is_agreed:
            return every
        # Each rank decides alone. Round up to a power of two, so that their steps still coincide.
        return 1 << (every - 1).bit_length()


def smallest_interval(stall: float, allowed: float) -> int:
    """Return the smallest N for which stall / N is at most ``allowed`` seconds, up to a limit."""
    if allowed > 0:
        return max(1, min(MAX_INTERVAL, math.ceil(stall / allowed)))
    return MAX_INTERVAL


def is_decision_step(step: int) -> bool:
    """Whether the interval is decided at this step: at 8, 16, 32, and then every 64 steps."""
    if step % STEPS_BETWEEN_DECISIONS == 0:
        return True
    is_power_of_two = step & (step - 1) == 0
    return is_power_of_two and FIRST_DECISION_STEP <= step < STEPS_BETWEEN_DECISIONS
