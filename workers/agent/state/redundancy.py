"""How a node keeps its ranks' state safe while they train.

A step is *safe* if all ranks keep a snapshot of it, so that a restart can use it. Ranks send small
snapshots to the *inbox* of the next node. For large ones, the agents run *rounds* along a tree of
nodes, whose root announces the safe step in its request.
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
    """Runs rounds, feeds a copy holder, and knows what a failure would cost.

    In a round, the agents agree on a step that all ranks keep, and protect it with parity. A job
    on one node sends its snapshots to a copy holder instead. Other threads may call ``changed``.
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
        self._notify_change = changed
        self.rounds: RoundRunner | None = None
        self._has_parity = False
        self._restored_step: int | None = None  # None once a newer step is safe
        self._position: RoundPosition | None = None  # while a generation runs
        self._copy_holder: PeerAddress | None = None
        self._lifeline = threading.Event()  # setting it closes our lifeline to the copy holder
        self._sender: CopySender | None = None
        self._copied_step = 0  # the newest that the senders of earlier generations have copied
        self._snapshot_bytes = 0  # of all ranks

    def begin(self, order: LaunchOrder, restored: int, parity: ParityWriter) -> None:
        """Start to protect a generation's state. Call it before the ranks restore.

        ``restored``: the step in their slots, or 0. Raises OSError.
        """
        self.end()
        ranks = self._ranks
        self._has_parity = bool(order.parity_group)
        self._restored_step = restored or None
        # Remove the files through which the last generation's rounds talked to its ranks.
        RoundFiles(self._context.shm).clear()
        # Our parity covers one stripe of the state of each other node in our parity group.
        stripe_count = len(order.parity_group)
        self._position = RoundPosition(
            order.generation,
            restored,
            self._context.training_ranks,
            self._context.spec.world_size,
            order.parent,
            order.children,
            stripe_count,
        )
        # A single process has no one to agree with.
        if self._context.spec.processes > 1:
            self.rounds = RoundRunner(
                self._context.shm,
                self._position,
                parity if self._has_parity else None,
                ranks.finished_step,
                self._warn,
            )
        if self._copied_step > restored:  # the restart has undone the step that the copy holder has
            self._copied_step = 0
        self._start_sender()

    def end(self) -> None:
        if self.rounds is not None:
            self.rounds.end()
        self._end_sender()
        self.rounds = None
        self._restored_step = None
        self._position = None

    def send_copies(self, holder: PeerAddress | None, incarnation: str) -> None:
        """Send the snapshots to this copy holder from now on. With None, stop sending them.

        ``incarnation`` is the random id of this agent's process.
        """
        if holder != self._copy_holder:
            self._end_sender()
            self._copy_holder = holder
            self._copied_step = 0
            # The lifeline is a connection that shows the holder when this agent's process ends.
            # Close the old one cleanly, so that the old holder does not take us for dead.
            self._lifeline.set()
            if holder is not None:
                self._lifeline = open_lifeline(holder, incarnation)
            self._start_sender()

    def copy_status(self) -> CopyStatus:
        return CopyStatus(
            bytes=self._snapshot_bytes,
            to=self._copy_holder,
            problem=self._sender.problem if self._sender else None,
        )

    def _start_sender(self) -> None:
        """Start to send snapshots, if a generation runs on a single node and has a copy holder."""
        ranks = self._ranks
        position = self._position
        if position and self._copy_holder and len(self._context.spec.nodes) == 1:
            # The sender's thread calls this if the ranks keep overwriting the snapshot that it
            # sends.
            on_overtaken = partial(
                asyncio.get_running_loop().call_soon_threadsafe,
                self._start_single_process_rounds,
                position,
            )
            self._sender = CopySender(
                self._context.shm,
                position,
                self._copy_holder,
                lambda: self.rounds,
                ranks.finished_step,
                on_overtaken,
            )

    def _end_sender(self) -> None:
        if self._sender is not None:
            self._sender.end()
        self._copied_step = self._find_copied_step()
        self._sender = None

    def _find_copied_step(self) -> int:
        """Return the newest step that we have sent completely to the copy holder, or 0."""
        return max(self._copied_step, self._sender.confirmed_step if self._sender else 0)

    def _start_single_process_rounds(self, position: RoundPosition) -> None:
        """Start rounds for a job with a single process, unless ``position``'s generation has ended.

        Such a job needs rounds only if its rank overwrites snapshots before the copy holder has
        received them. With rounds, the rank keeps the safe step until a newer one replaces it.
        """
        if self.rounds is None and position is self._position:
            with contextlib.suppress(OSError):
                position = replace(position, restored=self.safe_steps().in_memory or 0)
                self.rounds = RoundRunner(
                    self._context.shm, position, None, self._ranks.finished_step, self._warn
                )
                self.rounds.begin(BeginRounds(position.generation))

    def has_outgrown_restore(self) -> bool:
        """Return whether a step newer than the restored one has become safe. It is True only once.

        The caller then removes the snapshots from before a change of nodes, which by then only
        fill the memory.
        """
        if self._restored_step is None or not self._ranks.all_training:
            return False
        round_request = self.rounds.request if self.rounds else None
        if len(self._context.spec.nodes) == 1:
            safe_step = self.safe_steps().in_memory or 0
        else:  # with several nodes, the rounds decide which step is safe
            safe_step = round_request.protected if round_request else 0
        if safe_step > self._restored_step:
            self._restored_step = None  # so that later calls return False
        return self._restored_step is None

    def _warn(self, text: str) -> None:
        self._context.notes.add(0, EventReason.SNAPSHOTS_DEGRADED, text)
        self._notify_change()

    def reports(self) -> tuple[RankReport, ...]:
        """Return the ranks' reports. While a rank is alive, the first has the node's safe steps.

        On the way, tell the sender of copies how long a step takes.
        """
        reports = self._ranks.reports()
        if self._sender is not None:
            self._sender.step_s = max(
                (report.step_seconds or 0.0 for report in reports), default=0.0
            )
        if not self._ranks.living:
            return reports
        return (replace(reports[0], safe=self.safe_steps()), *reports[1:])

    def safe_steps(self) -> SafeSteps:
        """Return what this node knows about the steps that a restart would find.

        ``in_memory`` is the step that survives the loss of a rank, and ``on_peers`` the one that
        survives the loss of a node. While no rounds run, we judge by our ranks' snapshots, and by
        what our inbox or the copy holder has received. Otherwise we report the steps that the
        rounds have settled, if our ranks still have them.
        """
        # The newest decision of the rounds.
        round_request = self.rounds.request if self.rounds else None
        finished_step = self._ranks.finished_step()
        # For each rank: the bytes of its snapshots, by step.
        snapshots = [self._read_snapshot_sizes(rank) for rank in self._context.training_ranks]
        self._snapshot_bytes = sum(max(sizes.values(), default=0) for sizes in snapshots)
        if round_request is None:
            newest_of_all_ranks = min((max(steps, default=0) for steps in snapshots), default=None)
            oldest_of_all_ranks = max((min(steps, default=0) for steps in snapshots), default=0)
            on_peers = self._find_received_step(oldest_of_all_ranks)
            return SafeSteps(finished_step, in_memory=newest_of_all_ranks, on_peers=on_peers)

        def confirm_step(step: int) -> int:
            """Return ``step`` if all ranks here still have it, and 0 if it is lost."""
            if all(step in steps for steps in snapshots):
                return step
            # If the rounds have moved on since we read their request, a newer safe step has
            # replaced this one, and nothing is lost.
            return step if self.rounds and self.rounds.request != round_request else 0

        # All ranks have the ``agreed`` step. The ``protected`` one has parity too.
        in_memory = confirm_step(round_request.verdict.agreed)
        if self._has_parity:
            on_peers = confirm_step(round_request.protected)
        else:
            on_peers = self._find_copied_step()
        return SafeSteps(finished_step, in_memory=in_memory, on_peers=on_peers)

    def _read_snapshot_sizes(self, rank: int) -> dict[int, int]:
        """Return the bytes of a rank's complete snapshots, by step."""
        slots = iter_headers(self._context.shm, [rank])
        return {header.step: header.end for *_, header in slots if header.complete}

    def _find_received_step(self, oldest: int) -> int | None:
        """Return the newest step that the previous node's ranks have all sent here.

        Return 0 if they have stopped sending: their step is older than this node's ``oldest``
        snapshot, and nothing has arrived lately. For a job on one node, return the newest step that
        its copy holder has.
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
