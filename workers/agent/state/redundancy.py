"""How a node keeps its ranks' state safe while they train: it runs rounds, feeds a copy holder, and
knows what a failure would cost.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from keepstep.protocol.peer_address import PeerAddress
from keepstep.protocol.round_files import RoundFiles
from keepstep.reasons import EventReason
from keepstep.snapshot.formats.slots import iter_headers
from workers.agent.node_context import NodeContext
from workers.agent.ranks.processes import RankProcesses
from workers.contract.agent_messages import CopyStatus, LaunchOrder
from workers.contract.messages import RankReport, SafeSteps
from workers.replication.copy_sender import CopySender
from workers.replication.inbox import SnapshotInbox
from workers.replication.lifeline import open_lifeline
from workers.replication.parity import ParityWriter
from workers.replication.rounds import BeginRounds, RoundPosition, RoundRunner

RECEIVING_S = 1.0  # with short steps, the inbox lags behind the slots even while all is well


class RedundancyManager:
    """Other threads may call ``changed``."""

    def __init__(
        self,
        context: NodeContext,
        ranks: RankProcesses,
        inbox: SnapshotInbox,
        changed: Callable[[], object],
    ) -> None:
        self._context = context
        self._ranks = ranks
        self._inbox = inbox
        self._changed = changed
        self.rounds: RoundRunner | None = None
        self._has_parity = False
        self._restored: int | None = None  # until a newer step is safe
        self._seat: RoundPosition | None = None  # while a generation runs
        self._holder: PeerAddress | None = None
        self._lifeline = threading.Event()
        self._sender: CopySender | None = None
        self._copied_step = 0  # by the senders of earlier generations
        self._snapshot_bytes = 0  # of all ranks

    def begin(self, order: LaunchOrder, restored: int, parity: ParityWriter) -> None:
        """Call it before the ranks restore.

        ``restored``: the step in their slots, or 0. Raises OSError.
        """
        self.end()
        ranks = self._ranks
        self._has_parity = bool(order.parity_group)
        self._restored = restored or None
        RoundFiles(self._context.shm).clear()
        stripes = len(order.parity_group)
        seat = self._seat = RoundPosition(
            order.generation,
            restored,
            self._context.training_ranks,
            self._context.spec.world_size,
            order.parent,
            order.children,
            stripes,
        )
        if self._context.spec.processes > 1:
            self.rounds = RoundRunner(
                self._context.shm,
                seat,
                parity if self._has_parity else None,
                ranks.finished_step,
                self._warn,
            )
        self._copied_step = self._copied_step if self._copied_step <= restored else 0
        self._start_sender()

    def end(self) -> None:
        if self.rounds is not None:
            self.rounds.end()
        self._end_sender()
        self.rounds = self._restored = self._seat = None

    def send_copies(self, holder: PeerAddress | None, incarnation: str) -> None:
        if holder != self._holder:
            self._end_sender()
            self._holder = holder
            self._copied_step = 0
            self._lifeline.set()
            if holder is not None:
                self._lifeline = open_lifeline(holder, incarnation)
            self._start_sender()

    def copy_status(self) -> CopyStatus:
        return CopyStatus(
            bytes=self._snapshot_bytes,
            to=self._holder,
            problem=self._sender.problem if self._sender else None,
        )

    def _start_sender(self) -> None:
        ranks = self._ranks
        seat = self._seat
        if seat and self._holder and len(self._context.spec.nodes) == 1:
            overtaken = partial(
                asyncio.get_running_loop().call_soon_threadsafe, self._start_own_rounds, seat
            )
            self._sender = CopySender(
                self._context.shm,
                seat,
                self._holder,
                lambda: self.rounds,
                ranks.finished_step,
                overtaken,
            )

    def _end_sender(self) -> None:
        if self._sender is not None:
            self._sender.end()
        self._copied_step = self._find_copied_step()
        self._sender = None

    def _find_copied_step(self) -> int:
        return max(self._copied_step, self._sender.step if self._sender else 0)

    def _start_own_rounds(self, seat: RoundPosition) -> None:
        """A single process needs rounds only if it overwrites its snapshots faster than they are
        sent.
        """
        if self.rounds is None and seat is self._seat:
            with contextlib.suppress(OSError):
                seat = replace(seat, restored=self.safe_steps().in_memory or 0)
                self.rounds = RoundRunner(
                    self._context.shm, seat, None, self._ranks.finished_step, self._warn
                )
                self.rounds.begin(BeginRounds(seat.generation))

    def has_outgrown_restore(self) -> bool:
        """Return True once, when a step after the restored one is safe.

        Then the snapshots of earlier lineups only fill the memory.
        """
        if self._restored is None or not self._ranks.all_training:
            return False
        call = self.rounds.call if self.rounds else None
        safe = (
            self.safe_steps().in_memory
            if len(self._context.spec.nodes) == 1
            else call and call.protected
        )
        if (safe or 0) > self._restored:
            self._restored = None
        return self._restored is None

    def _warn(self, text: str) -> None:
        self._context.notes.add(0, EventReason.SNAPSHOTS_DEGRADED, text)
        self._changed()

    def reports(self) -> tuple[RankReport, ...]:
        """Return the ranks' reports. The first one also has the node's safe steps."""
        reports = self._ranks.reports()
        if self._sender is not None:
            self._sender.step_s = max(
                (report.step_seconds or 0.0 for report in reports), default=0.0
            )
        return (
            (replace(reports[0], safe=self.safe_steps()), *reports[1:])
            if self._ranks.living
            else reports
        )

    def safe_steps(self) -> SafeSteps:
        """Return what this node knows about the steps that a restart would find."""
        ranks = self._ranks
        call = self.rounds.call if self.rounds else None
        finished = ranks.finished_step()
        held = [
            {h.step: h.end for *_, h in iter_headers(self._context.shm, [rank]) if h.complete}
            for rank in self._context.training_ranks
        ]
        self._snapshot_bytes = sum(max(sizes.values(), default=0) for sizes in held)
        newest = min((max(steps, default=0) for steps in held), default=None)
        if call is None:
            return SafeSteps(
                finished,
                newest,
                self._received(max((min(steps, default=0) for steps in held), default=0)),
            )

        def if_held(step: int) -> int:  # a newer step may have replaced it since we read the call
            return (
                step
                if all(step in steps for steps in held)
                or (self.rounds and self.rounds.call != call)
                else 0
            )

        return SafeSteps(
            finished,
            if_held(call.verdict.agreed),
            if_held(call.protected) if self._has_parity else self._find_copied_step(),
        )

    def _received(self, oldest: int) -> int | None:
        """Return the newest step that the previous node's ranks have all sent here; 0 if it is
        older than this node's ``oldest``.
        """
        spec = self._context.spec
        if len(spec.nodes) < 2:
            return self._find_copied_step()
        senders = spec.ranks_on(spec.neighbor(self._context.index, -1))
        arrivals = [self._inbox.newest(rank, self._ranks.generation) for rank in senders]
        return min(
            (
                step if step >= oldest or time.monotonic() - at < RECEIVING_S else 0
                for step, at in arrivals
            ),
            default=None,
        )
