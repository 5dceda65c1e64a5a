"""The snapshots in a node's memory.

We read their pins while ranks train, and list them once the ranks have stopped. Only small ones are
verified then. A large one is verified if it is chosen, while the ranks start.

A *pin* keeps a rank from overwriting a snapshot. For other nodes, a node holds *copies* of their
snapshots, and *parity* from which to rebuild them. A *sketch* is a sample that verifies a resume.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from keepstep.protocol.reasons import EventReason
from keepstep.protocol.replicas import RankDigests, group_ranks, read_digests
from keepstep.protocol.verification import SketchHeader
from keepstep.snapshot.formats.slots import (
    StoredSnapshot,
    list_snapshots,
    pinned_steps,
    unpin_snapshots,
)
from workers.contract.agent_messages import HeldParity, SnapshotCopy
from workers.replication.copies import convert_slots_to_copies, list_copies
from workers.replication.parity_file import list_held_parity
from workers.replication.sketches import list_sketches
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
