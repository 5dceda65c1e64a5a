"""Reads the snapshots that a checkpoint is made from.

Every block is verified before its bytes are handed out. A damaged slot is marked as invalid, so
that neither a restart nor another checkpoint chooses it.

A slot has a replicated part, which is equal on all ranks, and a rank-local one. A pin keeps the
rank from overwriting it.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import BinaryIO

import xxhash

from keepstep.protocol.node_files import open_job_file
from keepstep.snapshot.layout import BLOCK, matches_checksums, read_extents
from keepstep.snapshot.slots import (
    SectionKind,
    SlotHeader,
    SlotSection,
    invalidate_snapshot,
    iter_headers,
    open_slot,
)
from keepstep.state.tree import StateError


class UnusableSnapshot(StateError):
    """A snapshot is damaged or gone. Storage is not to blame, and another step may work."""


class PinnedPart:
    """The rank-local or the replicated part of a snapshot that is pinned for a checkpoint.

    The constructor verifies the description in ``slot``. The arrays are verified only when they are
    read through ``pieces``. Both raise UnusableSnapshot.
    """

    def __init__(
        self, slot: SlotSection, kind: SectionKind, header: SlotHeader, file: BinaryIO, shm: Path
    ) -> None:
        self.slot = slot
        self._header = header
        self._file = file
        self._shm = shm
        self._image_start = header.sections(kind)[0].start
        self._block_by_start: dict[int, memoryview] = {}  # the last one: small arrays share it
        if xxhash.xxh3_64_intdigest(slot.text) != header.checksum(kind):
            raise self._invalidate_and_build_error()
        # The (start, end) in the slot's image of each array that it stores, by path.
        self.extents = read_extents(
            lambda start, size: memoryview(b"".join(self.pieces(start, start + size))),
            len(slot.image),
        )

    def pieces(self, start: int, end: int) -> Iterator[memoryview]:
        """Yield a range of the image, in pieces that stay in the CPU's cache until they are used.

        A read takes less CPU time than the page faults of the mapped image would.
        """
        for at in range(start - start % BLOCK, min(end, len(self.slot.image)), BLOCK):
            if at not in self._block_by_start:
                size = min(BLOCK, len(self.slot.image) - at)
                block = memoryview(os.pread(self._file.fileno(), size, self._image_start + at))
                if len(block) < size or not matches_checksums(block, self.slot.sums, at):
                    raise self._invalidate_and_build_error()
                self._block_by_start = {at: block}
            yield self._block_by_start[at][max(start - at, 0) : end - at]

    def _invalidate_and_build_error(self) -> UnusableSnapshot:
        """After a wrong checksum, mark the snapshot as invalid, and return the error to raise."""
        # If no slot has this step anymore, the rank has reused the slot. That explains the wrong
        # checksum, so the memory is not at fault.
        if not invalidate_snapshot(self._shm, self._header.rank, self._header.step):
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
            slots = {rank: _open_parts(stack, shm, rank, step) for rank in ranks}
        yield slots
        with _raise_as_unusable_snapshot():
            # Closing a slot checks that it was not overwritten meanwhile.
            stack.close()


def _open_parts(stack: ExitStack, shm: Path, rank: int, step: int) -> dict[SectionKind, PinnedPart]:
    """Open both parts of a rank's slot until ``stack`` closes, checked against its header."""
    slot = stack.enter_context(open_slot(shm, rank, step))
    # Find the slot's header for its checksums. If no header has this step anymore, the rank has
    # reused the slot since we opened it.
    for _, _, path, header in iter_headers(shm, [rank]):
        if header.complete and header.step == step:
            file = stack.enter_context(open(path, "rb", opener=open_job_file))  # noqa: SIM115
            return {
                kind: PinnedPart(slot.section(kind), kind, header, file, shm)
                for kind in SectionKind
            }
    raise StateError(f"the {slot.own.name} was overwritten while it was read")


@contextmanager
def _raise_as_unusable_snapshot() -> Iterator[None]:
    try:
        yield
    except StateError as error:
        raise UnusableSnapshot(str(error)) from error
