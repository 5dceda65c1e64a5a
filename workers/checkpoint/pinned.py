"""Reads the snapshots that a checkpoint is made from. Every block is verified before its bytes are handed out.

A damaged slot is marked as invalid, so that neither a restart nor another checkpoint chooses it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import xxhash

from keepstep.snapshot.blocks import BLOCK, matches
from keepstep.snapshot.layout import extents
from keepstep.snapshot.slots import Part, SlotPart, headers, invalidate, open_slot
from keepstep.snapshot.tree import StateError

PIECE_BYTES = 8 << 20  # bytes between two progress reports


class DamagedSnapshot(StateError):
    """Bytes of a slot have changed since its rank wrote them."""


class PinnedPart:
    """One part of a slot. The description in ``slot`` is verified, but its arrays only through ``pieces``. Raises DamagedSnapshot."""

    def __init__(self, slot: SlotPart, checksum: int, shm: Path, rank: int, step: int) -> None:
        self.slot, self._snapshot = slot, (shm, rank, step)
        self._verified: set[int] = set()  # starts of blocks
        if xxhash.xxh3_64_intdigest(slot.text) != checksum:
            raise self._damaged()
        self.extents = extents(self._read, len(slot.image))  # of the arrays that this slot stores

    def pieces(self, path: str) -> Iterator[memoryview]:
        """Yield the bytes of an array."""
        start, end = self.extents[path]
        return (self._read(at, min(PIECE_BYTES, end - at)) for at in range(start, end, PIECE_BYTES))

    def _read(self, start: int, size: int) -> memoryview:
        image = self.slot.image
        for at in range(start - start % BLOCK, min(start + size, len(image)), BLOCK):
            if at not in self._verified and not matches(image[at : at + BLOCK], self.slot.sums, at):
                raise self._damaged()
            self._verified.add(at)
        return image[start : start + size]

    def _damaged(self) -> StateError:
        if not invalidate(*self._snapshot):
            return StateError(f"the {self.slot.name} was overwritten while it was read")
        remedy = "KeepStep will not use it. If this happens again, test this node's memory"
        return DamagedSnapshot(f"the {self.slot.name} does not match its checksum, so its bytes changed in shared memory. {remedy}")


@contextmanager
def open_pinned(shm: Path, ranks: Sequence[int], step: int) -> Iterator[dict[int, dict[Part, PinnedPart]]]:
    """Open the snapshots of ``step``, by rank. Raises StateError if one is missing or damaged, or is overwritten meanwhile."""
    found = {rank: header for rank, _, _, header in reversed(list(headers(shm, ranks))) if header.complete and header.step == step}
    with ExitStack() as stack:
        slots = {rank: stack.enter_context(open_slot(shm, rank, step)) for rank in ranks}
        if len(found) < len(slots):
            raise StateError(f"the snapshots of step {step} in {shm} were not complete yet")
        yield {
            rank: {part: PinnedPart(slot.part(part), found[rank].checksum(part), shm, rank, step) for part in Part}
            for rank, slot in slots.items()
        }
