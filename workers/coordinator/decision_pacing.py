"""Batches the news of many agents into few decisions, because each decision looks at all ranks."""

from __future__ import annotations

import asyncio
import contextlib

FREE_S = 0.002  # a decision that takes less CPU time needs no rest
# Rests after a decision, in times its CPU time.
BEFORE_CHANGES = 3
BEFORE_HEARTBEATS = 20
LONGEST_REST_S = 2.0


class DecisionPacer:
    """Times the decisions: soon after a change, and less often for mere heartbeats."""

    def __init__(self) -> None:
        self.woken = asyncio.Event()
        self._routine_at = 0.0  # on the loop's clock
        self._timer: asyncio.TimerHandle | None = None

    def wake(self, urgent: bool = True) -> None:
        """Ask for a decision."""
        if urgent:
            self.woken.set()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_at(self._routine_at, self.woken.set)

    async def next_turn(self, cost_s: float, limit_s: float | None) -> None:
        """Return when the next decision is due, or after ``limit_s``.

        ``cost_s``: the CPU time of the last one.
        """
        rest_s = min(BEFORE_CHANGES * cost_s, LONGEST_REST_S) if cost_s > FREE_S else 0.0
        routine_rest_s = min(BEFORE_HEARTBEATS * cost_s, LONGEST_REST_S)
        self._routine_at = asyncio.get_running_loop().time() + routine_rest_s
        if rest_s:
            await asyncio.sleep(rest_s)
        remaining_s = None if limit_s is None else max(0.0, limit_s - rest_s)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.woken.wait(), remaining_s)
        self.woken.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
