"""Wakes the coordinator and the server when there is news.

Each decision looks at all ranks, so ``DecisionPacer`` batches the news of many agents into few
decisions. ``ChangeNotifier`` tells the server of important changes before its next poll.
"""

import asyncio
import contextlib

from workers.policy.model.group import Group
from workers.policy.model.group_phase import describe_phase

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


class ChangeNotifier:
    """Counts changes of phase, generation, incidents and nodes."""

    def __init__(self) -> None:
        self.count = 0
        self._summary: tuple[object, ...] = ()
        self._changed = asyncio.Event()

    def notify_if_changed(self, group: Group) -> None:
        """Wake the waiting calls if the group has an important change."""
        recovered = [
            incident for incident in group.history.incidents if incident.recovered_at is not None
        ]
        phase, _ = describe_phase(group)
        summary = (
            phase,
            group.generation.number,
            len(group.history.incidents),
            len(recovered),
            group.membership,
        )
        if summary != self._summary:
            self._summary = summary
            self.count += 1
            # Wake the calls that wait now. Later calls wait on a new event, for the next change.
            self._changed.set()
            self._changed = asyncio.Event()

    async def wait_for_change(self, last_count: int) -> int:
        """Wait until more than ``last_count`` changes have happened, and return their number."""
        while self.count <= last_count:
            await self._changed.wait()
        return self.count
