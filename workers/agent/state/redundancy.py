"""How a node keeps its ranks' state safe while they train.

A step is *safe* if all ranks keep a snapshot of it, so that a restart can use it. The agents run
*rounds* along a tree of nodes, whose root announces the safe step in its request. A job on one node
needs them only for large snapshots.
"""

import math
import time
from collections.abc import Callable
from dataclasses import replace

from keepstep.protocol.node_files import RoundFiles
from keepstep.protocol.reasons import EventReason
from keepstep.snapshot.slots import iter_headers
from workers.agent.node_context import NodeContext
from workers.agent.ranks.processes import RankProcesses
from workers.contract.agent_messages import LaunchOrder
from workers.contract.messages import RankReport, SafeSteps
from workers.replication.parity import ParityWriter
from workers.replication.rounds import RoundPosition, RoundRunner


class RedundancyManager:
    """Runs rounds, and knows what a failure would cost.

    In a round, the agents agree on a step that all ranks keep, and protect it with parity. Other
    threads may call ``changed``.
    """

    def __init__(
        self,
        context: NodeContext,
        ranks: RankProcesses,
        changed: Callable[[], object],
    ) -> None:
        self._context = context
        self._ranks = ranks
        self._notify_change = changed
        self.rounds: RoundRunner | None = None
        self._has_parity = False
        self._restored_step: int | None = None  # None once a newer step is safe

    def begin(self, order: LaunchOrder, restored: int, parity: ParityWriter) -> None:
        """Start to protect a generation's state. Call it before the ranks restore.

        ``restored``: the step in their slots, or 0. Raises OSError.
        """
        self.end()
        self._has_parity = bool(order.parity_group)
        self._restored_step = restored or None
        # Remove the files through which the last generation's rounds talked to its ranks.
        RoundFiles(self._context.shm).clear()
        position = RoundPosition(
            order.generation,
            restored,
            self._context.training_ranks,
            self._context.spec.world_size,
            order.parent,
            order.children,
            stripes=len(order.parity_group),
            has_auto_interval=self._context.spec.checkpoint.snapshot_every_steps == "auto",
        )
        # A single process has no one to agree with.
        if self._context.spec.processes > 1:
            self.rounds = RoundRunner(
                self._context.shm,
                position,
                parity if self._has_parity else None,
                self._ranks.finished_step,
                self._warn,
            )

    def end(self) -> None:
        if self.rounds is not None:
            self.rounds.end()
        self.rounds = None
        self._restored_step = None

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
        """Return the ranks' reports. While a rank is alive, the first has the node's safe steps."""
        reports = self._ranks.reports()
        if not self._ranks.living:
            return reports
        return (replace(reports[0], safe=self.safe_steps()), *reports[1:])

    def safe_steps(self) -> SafeSteps:
        """Return what this node knows about the steps that a restart would find.

        ``in_memory`` is the step that survives the loss of a rank, and ``on_peers`` the one that
        survives the loss of a node. While no rounds run, we judge by our ranks' snapshots.
        Otherwise we report the steps that the rounds have settled, if our ranks still have them.
        """
        # The newest decision of the rounds.
        round_request = self.rounds.request if self.rounds else None
        finished_step = self._ranks.finished_step()
        snapshots = [self._list_snapshot_steps(rank) for rank in self._context.training_ranks]
        if round_request is None:
            newest_of_all_ranks = min((max(steps, default=0) for steps in snapshots), default=None)
            return SafeSteps(finished_step, in_memory=newest_of_all_ranks, on_peers=0)

        def confirm_step(step: int) -> int:
            """Return ``step`` if all ranks here still have it, and 0 if it is lost."""
            if all(step in steps for steps in snapshots):
                return step
            # If the rounds have moved on since we read their request, a newer safe step has
            # replaced this one, and nothing is lost.
            return step if self.rounds and self.rounds.request != round_request else 0

        # All ranks have the ``agreed`` step. The ``protected`` one has parity too.
        in_memory = confirm_step(round_request.verdict.agreed)
        is_overwritten = self.rounds and round_request.protected < self.rounds.oldest_parity_step
        has_parity = self._has_parity and not is_overwritten
        on_peers = confirm_step(round_request.protected) if has_parity else 0
        return SafeSteps(finished_step, in_memory=in_memory, on_peers=on_peers)

    def estimate_restart_s(self) -> float:
        """Return what a restart would cost now: the ranks' start, and the work since the safe step.

        It is infinite unless the ranks take snapshots, because we cannot tell what they would lose.
        """
        rank = next((report for report in self._ranks.reports() if report.restored_at), None)
        if rank is None or rank.started_at is None:
            return math.inf
        round_request = self.rounds.request if self.rounds else None
        safe_step = round_request.verdict.agreed if round_request else rank.restored or 0
        repeated_s = max(0, (rank.step or 0) - safe_step) * (rank.step_seconds or 0.0)
        return (rank.first_step_at or time.time()) - rank.started_at + repeated_s

    def _list_snapshot_steps(self, rank: int) -> set[int]:
        slots = iter_headers(self._context.shm, [rank])
        return {header.step for *_, header in slots if header.complete}
