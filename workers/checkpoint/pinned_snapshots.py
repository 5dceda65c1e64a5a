"""Reads the snapshots that a checkpoint is made from.

Every block is verified before its bytes are handed out. A damaged slot is marked as invalid, so
that neither a restart nor another checkpoint chooses it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import xxhash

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

PIECE_BYTES = 8 << 20  # bytes between two progress reports


class UnusableSnapshot(StateError):
    """A snapshot is damaged or gone. Storage is not to blame, and another step may work."""


class PinnedPart:
    """One part of a slot.

    The description in ``slot`` is verified, but its arrays only through ``pieces``. Raises
    UnusableSnapshot.
    """

    def __init__(self, slot: SlotSection, checksum: int, shm: Path, rank: int, step: int) -> None:
        self.slot = slot
        self._snapshot = (shm, rank, step)
        if xxhash.xxh3_64_intdigest(slot.text) != checksum:
            raise self._damaged()
        # Of the arrays that this slot stores.
        self.extents = read_extents(self._read, len(slot.image))

    def pieces(self, path: str) -> Iterator[memoryview]:
        """Yield the bytes of an array."""
        start, end = self.extents[path]
        return (self._read(at, min(PIECE_BYTES, end - at)) for at in range(start, end, PIECE_BYTES))

    def _read(self, start: int, size: int) -> memoryview:
        if not self.slot.is_range_valid(start, size):
            raise self._damaged()
        return self.slot.image[start : start + size]

    def _damaged(self) -> UnusableSnapshot:
        if not invalidate_snapshot(*self._snapshot):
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
        with _blaming_the_snapshot():
            slots = {
                rank: _parts(stack.enter_context(open_slot(shm, rank, step)), shm, rank, step)
                for rank in ranks
            }
        yield slots
        with _blaming_the_snapshot():
            stack.close()


def _parts(slot: SlotView, shm: Path, rank: int, step: int) -> dict[SectionKind, PinnedPart]:
    for _, _, _, header in iter_headers(shm, [rank]):
        if header.complete and header.step == step:
            return {
                part: PinnedPart(slot.part(part), header.checksum(part), shm, rank, step)
                for part in SectionKind
            }
    raise StateError(f"the {slot.own.name} was overwritten while it was read")


@contextmanager
def _blaming_the_snapshot() -> Iterator[None]:
    try:
        yield
    except StateError as error:
        raise UnusableSnapshot(str(error)) from error
