"""How a node keeps its ranks' state safe while they train."""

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
    """Runs rounds, feeds a copy holder, and knows what a failure would cost.

    Other threads may call ``changed``.
    """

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
        self._position: RoundPosition | None = None  # while a generation runs
        self._holder: PeerAddress | None = None
        self._lifeline = threading.Event()
        self._sender: CopySender | None = None
        self._copied_step = 0  # by the senders of earlier generations
        self._snapshot_bytes = 0  # of all ranks

    def begin(self, order: LaunchOrder, restored: int, parity: ParityWriter) -> None:
        """Start to protect a generation's state. Call it before the ranks restore.

        ``restored``: the step in their slots, or 0. Raises OSError.
        """
        self.end()
        ranks = self._ranks
        self._has_parity = bool(order.parity_group)
        self._restored = restored or None
        RoundFiles(self._context.shm).clear()
        stripes = len(order.parity_group)
        self._position = RoundPosition(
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
                self._position,
                parity if self._has_parity else None,
                ranks.finished_step,
                self._warn,
            )
        if self._copied_step > restored:
            self._copied_step = 0
        self._start_sender()

    def end(self) -> None:
        if self.rounds is not None:
            self.rounds.end()
        self._end_sender()
        self.rounds = None
        self._restored = None
        self._position = None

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
        position = self._position
        if position and self._holder and len(self._context.spec.nodes) == 1:
            overtaken = partial(
                asyncio.get_running_loop().call_soon_threadsafe, self._start_own_rounds, position
            )
            self._sender = CopySender(
                self._context.shm,
                position,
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

    def _start_own_rounds(self, position: RoundPosition) -> None:
        """Start rounds for a job with a single process.

        It needs them only if it overwrites its snapshots faster than they are sent.
        """
        if self.rounds is None and position is self._position:
            with contextlib.suppress(OSError):
                position = replace(position, restored=self.safe_steps().in_memory or 0)
                self.rounds = RoundRunner(
                    self._context.shm, position, None, self._ranks.finished_step, self._warn
                )
                self.rounds.begin(BeginRounds(position.generation))

    def has_outgrown_restore(self) -> bool:
        """Return True once, when a step after the restored one is safe.

        Then the snapshots from before a change of nodes only fill the memory.
        """
        if self._restored is None or not self._ranks.all_training:
            return False
        call = self.rounds.call if self.rounds else None
        if len(self._context.spec.nodes) == 1:
            safe_step = self.safe_steps().in_memory or 0
        else:
            safe_step = call.protected if call else 0
        if safe_step > self._restored:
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
        if not self._ranks.living:
            return reports
        return (replace(reports[0], safe=self.safe_steps()), *reports[1:])

    def safe_steps(self) -> SafeSteps:
        """Return what this node knows about the steps that a restart would find."""
        ranks = self._ranks
        call = self.rounds.call if self.rounds else None
        finished = ranks.finished_step()
        held = [self._read_snapshot_sizes(rank) for rank in self._context.training_ranks]
        self._snapshot_bytes = sum(max(sizes.values(), default=0) for sizes in held)
        if call is None:
            newest = min((max(steps, default=0) for steps in held), default=None)
            oldest = max((min(steps, default=0) for steps in held), default=0)
            return SafeSteps(finished, in_memory=newest, on_peers=self._find_received_step(oldest))

        def if_held(step: int) -> int:
            if all(step in steps for steps in held):
                return step
            # A newer step may have replaced it since we read the call.
            return step if self.rounds and self.rounds.call != call else 0

        return SafeSteps(
            finished,
            in_memory=if_held(call.verdict.agreed),
            on_peers=if_held(call.protected) if self._has_parity else self._find_copied_step(),
        )

    def _read_snapshot_sizes(self, rank: int) -> dict[int, int]:
        """Return the bytes of a rank's complete snapshots, by step."""
        slots = iter_headers(self._context.shm, [rank])
        return {header.step: header.end for *_, header in slots if header.complete}

    def _find_received_step(self, oldest: int) -> int | None:
        """Return the newest step that the previous node's ranks have all sent here.

        Return 0 if it is older than this node's ``oldest``.
        """
        spec = self._context.spec
        if len(spec.nodes) < 2:
            return self._find_copied_step()
        senders = spec.ranks_on(spec.neighbor(self._context.index, -1))
        arrivals = [self._inbox.newest(rank, self._ranks.generation) for rank in senders]
        steps = []
        for step, arrived_at in arrivals:
            is_current = step >= oldest or time.monotonic() - arrived_at < RECEIVING_S
            steps.append(step if is_current else 0)
        return min(steps, default=None)
