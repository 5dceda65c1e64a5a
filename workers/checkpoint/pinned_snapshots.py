"""Reads the snapshots that a checkpoint is made from.

Every block is verified before its bytes are handed out. A damaged slot is marked as invalid, so
that neither a restart nor another checkpoint chooses it.

A slot is the file in shared memory that holds a rank's snapshot. It has a replicated part, which is
equal on all ranks, and a rank-local one. A pin keeps the rank from overwriting it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import xxhash

from keepstep.snapshot.formats.blocks import BLOCK
from keepstep.snapshot.formats.layout import read_extents
from keepstep.snapshot.formats.slots import (
    SectionKind,
    SlotSection,
    SlotView,
    invalidate_snapshot,
    iter_headers,
    open_slot,
)
from keepstep.state.tree import StateError

PIECE_BYTES = BLOCK  # so that a piece stays in the CPU's cache while it is hashed and written


class UnusableSnapshot(StateError):
    """A snapshot is damaged or gone. Storage is not to blame, and another step may work."""


class PinnedPart:
    """The rank-local or the replicated part of a snapshot that is pinned for a checkpoint.

    The constructor verifies the description in ``slot``. The arrays are verified only when they are
    read through ``pieces``. Both raise UnusableSnapshot.
    """

    def __init__(self, slot: SlotSection, checksum: int, shm: Path, rank: int, step: int) -> None:
        self.slot = slot
        self._shm = shm
        self._rank = rank
        self._step = step
        if xxhash.xxh3_64_intdigest(slot.text) != checksum:
            raise self._invalidate_and_build_error()
        # The (start, end) in the slot's image of each array that it stores, by path.
        self.extents = read_extents(self._read_verified, len(slot.image))

    def pieces(self, path: str) -> Iterator[memoryview]:
        """Yield the bytes of an array."""
        start, end = self.extents[path]
        return (
            self._read_verified(offset, min(PIECE_BYTES, end - offset))
            for offset in range(start, end, PIECE_BYTES)
        )

    def _read_verified(self, start: int, size: int) -> memoryview:
        if not self.slot.is_range_valid(start, size):
            raise self._invalidate_and_build_error()
        return self.slot.image[start : start + size]

    def _invalidate_and_build_error(self) -> UnusableSnapshot:
        """After a wrong checksum, mark the snapshot as invalid, and return the error to raise."""
        # If no slot has this step anymore, the rank has reused the slot. That explains the wrong
        # checksum, so the memory is not at fault.
        if not invalidate_snapshot(self._shm, self._rank, self._step):
            return UnusableSnapshot(f"the {self.slot.name} was overwritten while it was read")
        remedy = "KeepStep will not use it. If this happens again, test this node's memory"
        return UnusableSnapshot(
            f"the {self.slot.name} does not match its checksum, "
            f"so its bytes changed in shared memory. {remedy}"
        )


@contextmanager
def open_pinned(
    shm: Path, ranks: Sequence[int], step: int
) -> Iterator[dict[int, dict[SectionKind, PinnedPart]]]:
    """Open the snapshots of ``step``, by rank.

    Raises UnusableSnapshot if one is missing or damaged, or is overwritten meanwhile.
    """
    with ExitStack() as stack:
        with _raise_as_unusable_snapshot():
            slots = {
                rank: _open_parts(stack.enter_context(open_slot(shm, rank, step)), shm, rank, step)
                for rank in ranks
            }
        yield slots
        with _raise_as_unusable_snapshot():
            # Closing a slot checks that it was not overwritten meanwhile.
            stack.close()


def _open_parts(slot: SlotView, shm: Path, rank: int, step: int) -> dict[SectionKind, PinnedPart]:
    """Return both parts of a rank's open slot, checked against the checksums in its header."""
    # Find the slot's header for its checksums. If no header has this step anymore, the rank has
    # reused the slot since we opened it.
    for _, _, _, header in iter_headers(shm, [rank]):
        if header.complete and header.step == step:
            return {
                section_kind: PinnedPart(
                    slot.section(section_kind), header.checksum(section_kind), shm, rank, step
                )
                for section_kind in SectionKind
            }
    raise StateError(f"the {slot.own.name} was overwritten while it was read")


@contextmanager
def _raise_as_unusable_snapshot() -> Iterator[None]:
    try:
        yield
    except StateError as error:
        raise UnusableSnapshot(str(error)) from error
