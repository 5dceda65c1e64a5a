"""How a node keeps its ranks' state safe while they train: it runs each generation's rounds, and knows what a failure would cost."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace

from keepstep.protocol.round_files import RoundFiles
from keepstep.reasons import EventReason
from keepstep.snapshot.slots import headers
from workers.agent.ranks import Ranks
from workers.contract.agent_messages import LaunchOrder
from workers.contract.messages import RankReport, SafeSteps
from workers.state.inbox import Inbox
from workers.state.parity import Parity
from workers.state.rounds import Rounds, Seat

RECEIVING_S = 1.0  # with short steps, the inbox lags behind the slots even while all is well


class Redundancy:
    """Other threads may call ``changed``."""

    def __init__(self, ranks: Ranks, inbox: Inbox, changed: Callable[[], object]) -> None:
        self._ranks, self._inbox, self._changed = ranks, inbox, changed
        self.rounds: Rounds | None = None
        self._has_parity = False
        self._restored: int | None = None  # until a newer step is safe

    def begin(self, order: LaunchOrder, restored: int, parity: Parity) -> None:
        """Call it before the ranks restore. ``restored``: the step in their slots, or 0. Raises OSError."""
        self.end()
        ranks, self._has_parity = self._ranks, bool(order.parity_group)
        self._restored = restored or None
        RoundFiles(ranks.shm).clear()
        if ranks.spec.processes > 1:
            stripes = len(order.parity_group)
            seat = Seat(order.generation, restored, ranks.numbers, ranks.spec.world_size, order.parent, order.children, stripes)
            self.rounds = Rounds(ranks.shm, seat, parity if self._has_parity else None, ranks.finished_step, self._warn)

    def end(self) -> None:
        if self.rounds is not None:
            self.rounds.end()
        self.rounds = self._restored = None

    def has_outgrown_restore(self) -> bool:
        """Return True once, when a step after the restored one is safe. Then the snapshots of earlier lineups only fill the memory."""
        if self._restored is None or not self._ranks.all_training:
            return False
        call = self.rounds.call if self.rounds else None
        safe = self.safe_steps().in_memory if len(self._ranks.spec.nodes) == 1 else call and call.protected
        if (safe or 0) > self._restored:
            self._restored = None
        return self._restored is None

    def _warn(self, text: str) -> None:
        self._ranks.notes.append((0, EventReason.SNAPSHOTS_DEGRADED, text))
        self._changed()

    def reports(self) -> tuple[RankReport, ...]:
        """Return the ranks' reports. The first one also has the node's safe steps."""
        reports = self._ranks.reports()
        return (replace(reports[0], safe=self.safe_steps()), *reports[1:]) if self._ranks.living else reports

    def safe_steps(self) -> SafeSteps:
        """Return what this node knows about the steps that a restart would find."""
        ranks, call = self._ranks, self.rounds.call if self.rounds else None
        finished = ranks.finished_step()
        held = [[h.step for *_, h in headers(ranks.shm, [rank]) if h.complete] for rank in ranks.numbers]
        newest = min((max(steps, default=0) for steps in held), default=None)
        if call is None:
            return SafeSteps(finished, newest, self._received(max((min(steps, default=0) for steps in held), default=0)))

        def if_held(step: int) -> int:  # a newer step may have replaced it since we read the call
            return step if all(step in steps for steps in held) or (self.rounds and self.rounds.call != call) else 0

        return SafeSteps(finished, if_held(call.verdict.agreed), if_held(call.protected) if self._has_parity else 0)

    def _received(self, oldest: int) -> int | None:
        """Return the newest step that the previous node's ranks have all sent here; 0 if it is older than this node's ``oldest``."""
        spec = self._ranks.spec
        if len(spec.nodes) < 2:
            return 0
        senders = spec.ranks_on(spec.neighbor(self._ranks.index, -1))
        arrivals = [self._inbox.newest(rank, self._ranks.generation) for rank in senders]
        return min((step if step >= oldest or time.monotonic() - at < RECEIVING_S else 0 for step, at in arrivals), default=None)
