"""The training state in a node's memory, from the stop of one generation to the next restore.

Besides its own ranks' snapshots, a node holds *copies* of other ranks' snapshots, and parity. The
*survey* lists all these after a stop. It verifies only small snapshots. A large one is verified if
it is chosen, while the ranks start.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import Source
from keepstep.protocol.verification import RankDigests, SketchHeader, group_ranks, read_digests
from keepstep.snapshot.slots import (
    StoredSnapshot,
    discard_newer,
    list_snapshots,
    pinned_steps,
    unpin_snapshots,
)
from workers.agent.node_context import NodeContext
from workers.agent.state.redundancy import RedundancyManager
from workers.agent.state.share_writer import ShareWriter
from workers.agent.state.state_fetch import CheckpointStager, StateFetch
from workers.contract.agent_messages import HeldParity, LaunchOrder, SnapshotCopy
from workers.replication.parity import ParityWriter
from workers.replication.parity_file import list_held_parity, serve_stripes
from workers.replication.parity_rebuild import serve_parity
from workers.replication.peer_port import PeerServer
from workers.replication.resize_shares import PieceRelay, serve_pieces
from workers.replication.rounds import serve_rounds
from workers.replication.sketches import list_sketches, serve_sketches
from workers.replication.sources import (
    MemorySource,
    convert_slots_to_copies,
    drop_reassigned_copies,
    list_copies,
    prune_copies,
    serve_snapshots,
)
from workers.system.background import ProgressClock
from workers.system.private_files import is_own_folder

# Such a snapshot takes no longer to verify than an order takes to arrive.
SMALL_SNAPSHOT_BYTES = 16 << 20


@dataclass
class SnapshotSurvey:
    """Lists the snapshots, copies, parity and sketches that a node holds.

    ``generation``: the newest one that has certainly ended, and whose snapshots were listed.
    """

    shm: Path
    ranks: Sequence[int]  # of this node
    world_size: int
    generation: int
    own_snapshots: tuple[StoredSnapshot, ...] = ()
    copies: tuple[SnapshotCopy, ...] = ()
    parity: tuple[HeldParity, ...] = ()
    sketches: tuple[SketchHeader, ...] = ()
    pinned: dict[int, int] = field(default_factory=dict)  # rank -> step

    def _list_ranks(self) -> list[int]:
        """Return the node's ranks, and those that it may have had before nodes changed."""
        return sorted({*self.ranks, *(copy.rank for copy in self.copies if copy.whole)})

    def read_replicas(self) -> RankDigests:
        """Return the digests of the replicated state, each with the ranks that have it."""
        return group_ranks(
            (digest, rank) for rank in self._list_ranks() for digest in read_digests(self.shm, rank)
        )

    def read_pins(self) -> bool:
        """Read which snapshots are pinned. Returns whether that has changed."""
        pins = pinned_steps(self.shm, self.ranks) if is_own_folder(self.shm.parent) else {}
        before = self.pinned
        self.pinned = {rank: step for rank, step in pins.items() if step is not None}
        return self.pinned != before

    async def take(self, generation: int, saving: int | None) -> None:
        """List the snapshots that ``generation`` left, and unpin them.

        ``saving``: the step that a checkpoint is being written from, which stays pinned.
        """
        # If a cleanup script has removed our folder in /dev/shm, another user may have taken its
        # name, and planted snapshots. Then we report none.
        if not is_own_folder(self.shm.parent):
            self.clear()
            self.pinned = {}
            self.generation = generation
            return
        snapshots = await asyncio.to_thread(self._organize_snapshots)
        for snapshot in snapshots:
            if snapshot.pinned and snapshot.step != saving:
                unpin_snapshots(self.shm, self.ranks, snapshot.step)
        # Replace the previous survey. ``self.pinned`` only caches the pins for the agent's status,
        # so clearing it unpins nothing.
        copies = list_copies(self.shm)
        parity = list_held_parity(self.shm)
        self.pinned = {}
        self.own_snapshots = tuple(snapshots)
        self.copies = copies
        self.parity = parity
        self.sketches = list_sketches(self.shm, self._list_ranks())
        self.generation = generation  # last, because the node counts as stopped from now on

    def _organize_snapshots(self) -> list[StoredSnapshot]:
        """Turn what belongs to other ranks into copies, and return our own ranks' snapshots.

        Only small snapshots are verified here.
        """
        convert_slots_to_copies(self.shm, self.ranks, self.world_size)
        return list_snapshots(
            self.shm, self.ranks, lambda header: header.end <= SMALL_SNAPSHOT_BYTES
        )

    def describe_damaged(self) -> list[tuple[int, EventReason, str]]:
        """Return (rank, reason, sentence) for each damaged snapshot."""
        notes = []
        for snapshot in self.own_snapshots:
            if snapshot.problem:
                text = f"the snapshot of step {snapshot.step} is damaged: {snapshot.problem}"
                notes.append((snapshot.rank, EventReason.STATE_UNUSABLE, text))
        return notes

    def clear(self) -> None:
        """Forget everything, because ranks are about to overwrite it."""
        self.own_snapshots = ()
        self.copies = ()
        self.parity = ()
        self.sketches = ()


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
