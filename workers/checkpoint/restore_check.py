"""Reads one node's share of a checkpoint as a restart would, and compares it with the snapshots
that it was made from.

The files stream by, so this needs one block of memory, however large they are.

We don't run the user's script for this, because it would write its files and logs twice.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from keepstep.snapshot.checkpoints.contents import CheckpointContents, FileExtent
from keepstep.snapshot.formats.slots import SectionKind
from keepstep.state.tree import StateError
from workers.checkpoint.catalog import check_ranks, open_contents, read_manifest
from workers.checkpoint.external_checkpoints import open_checkpoint
from workers.checkpoint.pinned_snapshots import PinnedPart, UnusableSnapshot, open_pinned

PinnedSlots = Mapping[int, Mapping[SectionKind, PinnedPart]]


def try_restoring_share(
    url: str,
    shm: Path,
    step: int,
    ranks: Sequence[int],
    world_size: int,
    abandoned: threading.Event,
) -> bool:
    """Test the own state of ``ranks``, and the shared arrays that their node has written.

    Return whether the snapshots were still there. Raises StateError if a restart would fail or get
    other bytes, InterruptedError once ``abandoned`` is set, and the errors of storage.
    """
    folder = open_checkpoint(url)
    manifest, _ = read_manifest(folder)
    check_ranks(manifest, world_size)
    contents = open_contents(folder, manifest)
    parts = [
        *((rank, SectionKind.SHARED) for rank in ranks[:1]),
        *((rank, SectionKind.OWN) for rank in ranks),
    ]
    with suppress(UnusableSnapshot), open_pinned(shm, ranks, step) as slots:
        for rank, part in parts:
            _compare(contents, rank, part, slots, abandoned)
        return True
    for rank, part in parts:
        for _ in _stream_blocks(contents, _arrays(contents, rank, part), abandoned):
            pass
    return False


def _arrays(contents: CheckpointContents, rank: int, part: SectionKind) -> dict[str, FileExtent]:
    """Return the arrays of a part that the node of ``rank`` must test."""
    extents = contents.extents(rank, part)
    manifest = contents.manifest
    if part is SectionKind.OWN:
        return extents
    node = next((index for index, ranks in enumerate(manifest.nodes) if rank in ranks), None)
    written = {file.name for file in manifest.files if file.node == node}
    return {path: extent for path, extent in extents.items() if extent.file in written}


def _compare(
    contents: CheckpointContents,
    rank: int,
    part: SectionKind,
    slots: PinnedSlots,
    abandoned: threading.Event,
) -> None:
    def differs(path: str) -> StateError:
        return StateError(
            f"rank {rank}: {path} differs from the snapshot of step {contents.manifest.step}"
        )

    if contents.tree(rank, part) != slots[rank][part].slot.tree:
        raise differs(f"the description of its {part} state")
    if part is SectionKind.SHARED:
        pinned = [parts[part] for parts in slots.values()]
    else:
        pinned = [slots[rank][part]]
    holders = {path: holder for holder in pinned for path in holder.slot.arrays}
    arrays = _arrays(contents, rank, part)
    for path, at, data, start, end in _stream_blocks(contents, arrays, abandoned):
        slot = holders[path].slot
        # Compares without a copy.
        if not data.startswith(slot.arrays[path][at : at + end - start], start):
            # Raises if the snapshot is to blame.
            for _ in holders[path].pieces(slot.tied.get(path, path)):
                pass
            raise differs(path)


def _stream_blocks(
    contents: CheckpointContents, arrays: Mapping[str, FileExtent], abandoned: threading.Event
) -> Iterator[tuple[str, int, bytes, int, int]]:
    """Read each file once.

    Yield (path, offset in the array, a verified block, start and end of the array's piece in it).
    """
    for file in dict.fromkeys(extent.file for extent in arrays.values()):
        waiting = deque(
            sorted(
                (at.start, at.start + at.size, path)
                for path, at in arrays.items()
                if at.file == file
            )
        )
        begun: list[tuple[int, int, str]] = []
        first = 0
        for chunk in contents.chunks(FileExtent(file, 0, max(end for _, end, _ in waiting))):
            if abandoned.is_set():
                raise InterruptedError("the test was canceled")
            data = bytes(chunk)
            stop = first + len(chunk)
            while waiting and waiting[0][0] < stop:
                begun.append(waiting.popleft())
            for start, end, path in begun:
                offset_in_array = max(first - start, 0)
                start_in_block = max(start - first, 0)
                end_in_block = min(end, stop) - first
                yield path, offset_in_array, data, start_in_block, end_in_block
            begun = [array for array in begun if array[1] > stop]
            first = stop
