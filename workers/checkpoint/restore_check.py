"""Reads one node's share of a checkpoint as a restart would, and compares it with the snapshots
that it was made from.

The files stream by, so this needs one block of memory, however large they are.

We don't run the user's script for this, because it would write its files and logs twice.

A rank's state has two parts: SHARED is equal on all ranks, and OWN is rank-local. A slot is the
file in shared memory that holds a snapshot, and a tree describes a part's structure.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from keepstep.snapshot.checkpoints.contents import CheckpointContents, FileExtent
from keepstep.snapshot.formats.slots import SectionKind
from keepstep.state.tree import StateError
from workers.checkpoint.catalog import check_ranks, open_contents, read_manifest
from workers.checkpoint.external_checkpoints import open_checkpoint
from workers.checkpoint.pinned_snapshots import PinnedPart, UnusableSnapshot, open_pinned

PinnedSlots = Mapping[int, Mapping[SectionKind, PinnedPart]]  # by rank, then by part


class _ArraySpan(NamedTuple):
    """The bytes of a file that hold an array."""

    start: int
    end: int
    path: str


class _ArrayPiece(NamedTuple):
    """``block[start:end]`` holds the bytes of the array ``path`` from ``offset_in_array`` on."""

    path: str
    offset_in_array: int
    block: bytes
    start: int
    end: int


def try_restoring_share(
    url: str,
    shm: Path,
    step: int,
    ranks: Sequence[int],
    world_size: int,
    abandoned: threading.Event,
) -> bool:
    """Test the rank-local state of ``ranks``, and the replicated arrays that their node wrote.

    Returns True if it could compare them with the snapshots, False if it could verify only
    checksums. Raises StateError if a restart would fail or get other bytes, InterruptedError once
    ``abandoned`` is set, and the errors of storage.
    """
    folder = open_checkpoint(url)
    manifest, _ = read_manifest(folder)
    check_ranks(manifest, world_size)
    contents = open_contents(folder, manifest)
    # The replicated part is equal on all ranks, so the first one stands for all.
    parts = [(rank, SectionKind.SHARED) for rank in ranks[:1]]
    parts += [(rank, SectionKind.OWN) for rank in ranks]
    # If a snapshot is missing, damaged or overwritten meanwhile, the block ends without a result,
    # and the weaker check below takes over.
    with suppress(UnusableSnapshot), open_pinned(shm, ranks, step) as slots:
        for rank, section_kind in parts:
            _compare_with_snapshot(contents, rank, section_kind, slots, abandoned)
        return True
    # The snapshots are gone or damaged. Reading the files still verifies their checksums.
    for rank, section_kind in parts:
        for _ in _stream_array_pieces(
            contents, _list_arrays_to_test(contents, rank, section_kind), abandoned
        ):
            pass
    return False


def _list_arrays_to_test(
    contents: CheckpointContents, rank: int, section_kind: SectionKind
) -> dict[str, FileExtent]:
    """Return the arrays of a part that the node of ``rank`` must test."""
    extents = contents.extents(rank, section_kind)
    manifest = contents.manifest
    if section_kind is SectionKind.OWN:
        return extents
    # The nodes split the replicated arrays, and each tests the files that it has written.
    node = next((index for index, ranks in enumerate(manifest.nodes) if rank in ranks), None)
    written_files = {file.name for file in manifest.files if file.node == node}
    return {path: extent for path, extent in extents.items() if extent.file in written_files}


def _compare_with_snapshot(
    contents: CheckpointContents,
    rank: int,
    section_kind: SectionKind,
    slots: PinnedSlots,
    abandoned: threading.Event,
) -> None:
    """Raise StateError if a part of a rank's state in the checkpoint differs from its snapshot."""

    def build_error(what: str) -> StateError:
        return StateError(
            f"rank {rank}: {what} differs from the snapshot of step {contents.manifest.step}"
        )

    if contents.tree(rank, section_kind) != slots[rank][section_kind].slot.tree:
        raise build_error(f"the description of its {section_kind} state")
    # The arrays of the SHARED part are spread over the slots of all the node's ranks. Those of an
    # OWN part are in that rank's slot.
    if section_kind is SectionKind.SHARED:
        pinned_parts = [parts[section_kind] for parts in slots.values()]
    else:
        pinned_parts = [slots[rank][section_kind]]
    part_by_path = {path: pinned for pinned in pinned_parts for path in pinned.slot.arrays}
    arrays = _list_arrays_to_test(contents, rank, section_kind)
    for path, offset, block, start, end in _stream_array_pieces(contents, arrays, abandoned):
        slot = part_by_path[path].slot
        # Compare ``block[start:end]`` with the array's bytes from ``offset`` on. ``startswith``
        # does that without a copy.
        if not block.startswith(slot.arrays[path][offset : offset + end - start], start):
            # The bytes differ, but the snapshot may be the damaged side. Reading its pieces
            # verifies them, and raises UnusableSnapshot then. A tied array is stored under the path
            # of the one that it shares memory with.
            for _ in part_by_path[path].pieces(slot.tied.get(path, path)):
                pass
            raise build_error(path)


def _stream_array_pieces(
    contents: CheckpointContents, arrays: Mapping[str, FileExtent], abandoned: threading.Event
) -> Iterator[_ArrayPiece]:
    """Read each file once, block by block, and yield the pieces of ``arrays`` in each block.

    The blocks are verified. Raises InterruptedError once ``abandoned`` is set.
    """
    for file in dict.fromkeys(extent.file for extent in arrays.values()):
        spans = [
            _ArraySpan(extent.start, extent.start + extent.size, path)
            for path, extent in arrays.items()
            if extent.file == file
        ]
        # A span is an array's range in the file. It moves to ``spans_in_block`` while the blocks
        # overlap it.
        upcoming_spans = deque(sorted(spans))
        spans_in_block: list[_ArraySpan] = []
        block_start = 0
        for chunk in contents.chunks(FileExtent(file, 0, max(span.end for span in spans))):
            if abandoned.is_set():
                raise InterruptedError("the test was canceled")
            block = bytes(chunk)
            block_end = block_start + len(chunk)
            while upcoming_spans and upcoming_spans[0].start < block_end:
                spans_in_block.append(upcoming_spans.popleft())
            for span in spans_in_block:
                yield _ArrayPiece(
                    span.path,
                    offset_in_array=max(block_start - span.start, 0),
                    block=block,
                    start=max(span.start - block_start, 0),
                    end=min(span.end, block_end) - block_start,
                )
            spans_in_block = [span for span in spans_in_block if span.end > block_end]
            block_start = block_end
