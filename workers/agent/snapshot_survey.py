"""The snapshots in a node's memory. We read their pins while ranks train, and verify their content once the ranks have stopped."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from keepstep.reasons import EventReason
from keepstep.snapshot.slots import Header, StoredSnapshot, holdings, pinned_steps, unpin
from workers.checkpoint import peer_copies
from workers.contract.agent_messages import Copy


@dataclass
class SnapshotSurvey:
    """``generation``: the newest one that has certainly ended, and whose snapshots were verified."""

    shm: Path
    ranks: Sequence[int]  # of this node
    world_size: int
    generation: int
    held: tuple[StoredSnapshot, ...] = ()
    copies: tuple[Copy, ...] = ()
    pinned: dict[int, int] = field(default_factory=dict)  # rank -> step

    def read_pins(self) -> bool:
        """Read which snapshots are pinned. Returns whether that has changed."""
        before, self.pinned = self.pinned, {r: s for r, s in pinned_steps(self.shm, self.ranks).items() if s is not None}
        return self.pinned != before

    async def verify(self, generation: int, saving: int | None, received: Sequence[tuple[Header, bytes]]) -> None:
        """Verify all snapshots that ``generation`` left. Removes pins, except those of the step that is being saved.

        ``received``: the content of the inbox, which becomes copies."""
        found = await asyncio.to_thread(self._sort_and_verify, received)
        for holding in found:
            if holding.pinned and holding.step != saving:
                unpin(self.shm, self.ranks, holding.step)
        self.pinned, self.held, self.copies = {}, tuple(found), peer_copies.copies(self.shm)
        self.generation = generation

    def _sort_and_verify(self, received: Sequence[tuple[Header, bytes]]) -> list[StoredSnapshot]:
        peer_copies.set_aside(self.shm, self.ranks, self.world_size)
        with contextlib.suppress(OSError):  # shared memory is full or was removed
            for header, data in received:
                peer_copies.keep_own(self.shm, header, data)
        return holdings(self.shm, self.ranks, True)

    def damaged(self) -> list[tuple[int, EventReason, str]]:
        """Return (rank, reason, sentence) for each damaged snapshot."""
        bad = (held for held in self.held if held.problem)
        return [(held.rank, EventReason.STATE_UNUSABLE, f"the snapshot of step {held.step} is damaged: {held.problem}") for held in bad]

    async def fetched(self, ranks: Sequence[int], step: int | None) -> None:
        """Add the fetched snapshots of ``step``, which are already verified. If it is None, the fetch failed, so verify them all again."""
        found = await asyncio.to_thread(holdings, self.shm, ranks, step is None)
        new = {(h.rank, h.slot): h for h in found if step in (None, h.step)}
        kept = [h for h in self.held if (h.rank, h.slot) not in new and not (step is None and h.rank in ranks)]
        self.held, self.copies = (*kept, *new.values()), peer_copies.copies(self.shm)

    def clear(self) -> None:
        """Forget everything, because ranks are about to overwrite it."""
        self.held, self.copies = (), ()
