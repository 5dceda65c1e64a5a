"""The training state in a node's memory, from the stop of one generation to the next restore.

Besides its own ranks' snapshots, a node holds *copies* of other ranks' snapshots, and *parity*, an
XOR from which a lost node's state can be rebuilt. The *survey* lists all these after a stop.
"""

from __future__ import annotations

from collections.abc import Callable

from keepstep.protocol.report import Source
from keepstep.snapshot.formats.slots import discard_newer
from workers.agent.node_context import NodeContext
from workers.agent.state.redundancy import RedundancyManager
from workers.agent.state.share_writer import ShareWriter
from workers.agent.state.snapshot_survey import SnapshotSurvey
from workers.agent.state.staging import CheckpointStager
from workers.agent.state.state_fetch import StateFetch
from workers.contract.agent_messages import LaunchOrder
from workers.replication.copies import drop_reassigned_copies, prune_copies
from workers.replication.parity import ParityWriter
from workers.replication.parity_rebuild import serve_parity
from workers.replication.peer_server import PeerServer
from workers.replication.resize_shares import PieceRelay, serve_pieces
from workers.replication.rounds import serve_rounds
from workers.replication.sketches import serve_sketches
from workers.replication.sources import MemorySource, serve_snapshots
from workers.replication.stripes import serve_stripes
from workers.system.background import ProgressClock


class NodeSnapshots:
    """Lists a node's snapshots, serves them to other nodes, and gets them ready for a restore.

    Other threads call ``on_progress`` while ranks read the state of a resize from other nodes.
    """

    def __init__(
        self,
        context: NodeContext,
        redundancy: RedundancyManager,
        on_progress: Callable[[], None],
    ) -> None:
        self._on_progress = on_progress
        self._context = context
        self._parity = ParityWriter(context.shm)  # each launch makes a new one
        self._relay: PieceRelay | None = None  # of a generation that resizes
        self.redundancy = redundancy
        self.progress = ProgressClock()  # of checkpoints and fetches
        self.reset_for_new_ranks()

    def reset_for_new_ranks(self) -> None:
        """Replace all that depends on the active nodes.

        The node does not count as stopped again until it has taken a new survey.
        """
        context = self._context
        spec = context.spec
        ranks = context.training_ranks
        # A survey is up to date once its generation has reached that of the ranks. Before their
        # first launch, the ranks are at ``first_generation - 1``, so begin below that.
        never_surveyed = spec.first_generation - 2
        self.survey = SnapshotSurvey(context.shm, ranks, spec.world_size, never_surveyed)
        tick = self.progress.tick
        self.staging = CheckpointStager(
            context.shm, ranks, spec.world_size, context.storage.reading, tick
        )
        self.shares = ShareWriter(
            spec, context.index, context.shm, context.storage.require_mounted, tick
        )
        self.fetch = StateFetch(context.shm, spec, context.notify_change, tick)

    def serve_peers(self, peer_server: PeerServer) -> None:
        """Answer the job's other nodes. A job on one node needs this too, when it moves."""
        shm = self._context.shm
        serve_snapshots(peer_server, MemorySource(shm))
        serve_pieces(peer_server, shm)
        serve_stripes(peer_server, MemorySource(shm))
        serve_sketches(peer_server, shm)
        serve_parity(peer_server, shm)
        serve_rounds(peer_server, lambda: self.redundancy.rounds)

    def stop_transfers(self) -> None:
        self.redundancy.end()
        self.fetch.cancel()

    async def take_survey(self, generation: int) -> None:
        """List the snapshots that ``generation`` has left, and report the damaged ones."""
        # The survey unpins all snapshots, except those that a checkpoint is being written from.
        saving = self.shares.progress
        saving_step = saving.step if saving else None
        await self.survey.take(generation, saving_step)
        for note in self.survey.describe_damaged():
            self._context.notes.add_once(*note)

    def prepare_launch(self, order: LaunchOrder) -> None:
        """Get ready for new ranks. If their state is pending, they wait for ``allow_restore``."""
        if order.restore.pending:
            self.fetch.hold_ranks()
        else:
            self.allow_restore(order)
        self._close_relay()
        # After a resize, the new ranks read pieces of the old ranks' state from their holders.
        if order.holders and order.restore.world_size:
            self._relay = PieceRelay(
                self._context.shm, order.holders, order.restore.world_size, self._on_progress
            )

    def allow_restore(self, order: LaunchOrder) -> None:
        """Let the ranks restore, and begin to protect the state of their generation.

        Every node has the chosen state by now. So we can remove the steps that the restart undoes,
        and the copies that were only a fallback.
        """
        spec = self._context.spec
        shm = self._context.shm
        ranks = self._context.training_ranks
        restore = order.restore
        is_from_snapshot = restore.source in (Source.MEMORY, Source.PEER)
        # The newest step whose snapshots stay valid; 0 unless the ranks restore a snapshot.
        restored = restore.step if is_from_snapshot else 0

        discard_newer(shm, ranks, restored)
        prune_copies(shm, ranks, spec.world_size, restore.step)

        # The new writer reuses the last generation's parity, as far as that is still valid.
        parity = ParityWriter(shm, order.parity_group, spec.world_size, order.generation, restored)
        parity.take_over(self._parity, restored)
        self._parity = parity
        self.redundancy.begin(order, restored, parity)

        self.survey.clear()
        self.fetch.release_ranks()

    def drop_reassigned_state(self) -> None:
        """Free copies and parity from before nodes changed. It blocks, so call it in a thread."""
        context = self._context
        drop_reassigned_copies(context.shm, context.training_ranks, context.spec.world_size)
        self._parity.drop_other_sizes()

    def close(self) -> None:
        self.stop_transfers()
        self._close_relay()

    def _close_relay(self) -> None:
        if self._relay is not None:
            self._relay.close()
        self._relay = None
