"""Batches the news of many agents into few decisions, because each decision looks at all ranks."""

from __future__ import annotations

import asyncio
import contextlib

FREE_S = 0.002  # a decision that takes less CPU time needs no rest
# The rest after a decision, as a multiple of its CPU time. It depends on what asks for the next.
REST_FACTOR_FOR_CHANGES = 3
REST_FACTOR_FOR_HEARTBEATS = 20
LONGEST_REST_S = 2.0


class DecisionPacer:
    """Times the decisions: soon after a change, and less often for mere heartbeats."""

    def __init__(self) -> None:
        self.woken = asyncio.Event()
        self._next_routine_decision_at = 0.0  # on the loop's clock
        self._timer: asyncio.TimerHandle | None = None

    def wake(self, urgent: bool = True) -> None:
        """Ask for a decision: as soon as possible if ``urgent``, else after the longer rest."""
        if urgent:
            self.woken.set()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_at(
                self._next_routine_decision_at, self.woken.set
            )

    async def next_turn(self, cost_s: float, limit_s: float | None) -> None:
        """Rest after a decision, then wait until ``wake`` asks for the next one.

        ``cost_s`` is the CPU time of the last decision. ``limit_s`` is the longest wait, or None.
        """
        # Rest in proportion to the cost, so that news collects meanwhile. Even urgent news waits
        # for ``rest_s``, unless the decision was nearly free. Mere heartbeats wait for the longer
        # ``routine_rest_s``.
        rest_s = min(REST_FACTOR_FOR_CHANGES * cost_s, LONGEST_REST_S) if cost_s > FREE_S else 0.0
        routine_rest_s = min(REST_FACTOR_FOR_HEARTBEATS * cost_s, LONGEST_REST_S)
        self._next_routine_decision_at = asyncio.get_running_loop().time() + routine_rest_s
        if rest_s:
            await asyncio.sleep(rest_s)
        remaining_s = None if limit_s is None else max(0.0, limit_s - rest_s)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.woken.wait(), remaining_s)
        self.woken.clear()
        # The decision that follows covers the heartbeats too.
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
