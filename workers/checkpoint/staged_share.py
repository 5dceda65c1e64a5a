"""Copies a node's share of a checkpoint into a folder of shared memory, in the format of slots.

Ranks and peers then need to read only one format. The folder has one file with the shared part,
which is equal on all ranks, and one with the own part of each rank in the share. The old ranks are
those that saved the checkpoint. An image is a header that says where the arrays are, then the data
of the checkpoint's files as it is.
"""

import json
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import accumulate
from pathlib import Path

import xxhash

from keepstep.snapshot.checkpoint_format import RunningChecksums
from keepstep.snapshot.checkpoints.contents import CheckpointContents, FileExtent
from keepstep.snapshot.layout import ALIGN, BLOCK, LENGTH_BYTES
from keepstep.snapshot.remote_shards import SHARED_FILE
from keepstep.snapshot.slots import (
    COMPLETE,
    HEADER,
    NOTHING,
    OWN_ONLY,
    SectionKind,
    slot_path,
)
from workers.storage.folders import MOST_THREADS
from workers.system.background import map_in_threads

# What one thread copies at a time. Whole blocks, so that their checksums can be joined.
SEGMENT_BYTES = 256 * BLOCK
PARALLEL_SEGMENTS = 4  # of each part; a DDP job has nearly all of its bytes in one


def assign_old_ranks(ranks: Sequence[int], world_size: int, old_world_size: int) -> list[int]:
    """Return the old ranks whose state the node with the new ``ranks`` stages.

    The checkpoint was saved by ``old_world_size`` ranks. They are spread in order over the
    ``world_size`` new ones, so each goes to one node, which probably needs most of its state.
    """

    def first_old_rank(rank: int) -> int:
        return (rank * old_world_size + world_size - 1) // world_size  # rounded up

    return [old for rank in ranks for old in range(first_old_rank(rank), first_old_rank(rank + 1))]


def size_of_share(contents: CheckpointContents, old_ranks: Sequence[int]) -> int:
    """Return about how many bytes ``write_staged`` takes. Raises StateError and OSError."""
    return sum(
        file.bytes
        for rank, section_kind in _list_parts(old_ranks)
        for file in contents.files(rank, section_kind)
    )


def write_staged(
    contents: CheckpointContents,
    old_ranks: Sequence[int],
    folder: Path,
    report: Callable[[int], None],
) -> None:
    """Write the replicated part and the rank-local parts of ``old_ranks`` as slot files.

    The parts are copied in parallel, and so are the segments of each part. ``report`` gets the size
    of each piece that was read. Raises StateError and OSError.
    """
    map_in_threads(
        lambda part: _write_part(contents, *part, folder, report),
        _list_parts(old_ranks),
        MOST_THREADS,
    )


def _write_part(
    contents: CheckpointContents,
    rank: int,
    section_kind: SectionKind,
    folder: Path,
    report: Callable[[int], None],
) -> None:
    """Write a slot file: a header, the arrays' image, and a text with checksums and description."""
    # A running rank has several slots, but a staged one needs only the first.
    path = (
        folder / SHARED_FILE if section_kind is SectionKind.SHARED else slot_path(folder, rank, 0)
    )
    sources = _plan_image(contents, rank, section_kind)
    image_bytes = sum(map(_size_of, sources))
    writing = threading.Lock()  # the kernel's own lock of the file would spin

    def copy_segment(start: int) -> bytes:
        checksums = RunningChecksums()
        with open(path, "r+b") as segment:
            segment.seek(HEADER + start)
            for chunk in _read_segment(contents, sources, start):
                checksums.add(chunk)
                with writing:
                    segment.write(chunk)
                report(len(chunk))
        return checksums.sums()

    with open(path, "wb") as out:
        sums = map_in_threads(copy_segment, range(0, image_bytes, SEGMENT_BYTES), PARALLEL_SEGMENTS)
        # A skeleton is the state's structure. In a slot, it has placeholders: the reader
        # replaces {"v": 0} with entry 0 of "scalars". A checkpoint's skeleton has its scalars
        # filled in already. So we store all of it as entry 0, behind a single placeholder.
        tree = contents.tree(rank, section_kind)
        description = {"skeleton": {"v": 0}, "scalars": [tree.skeleton], "leaves": tree.leaves}
        text = b"".join(sums) + json.dumps(description).encode()
        # Start from an empty header, and fill in the sizes of the one part that this file has.
        header = replace(
            NOTHING, rank=rank, world_size=contents.manifest.world_size, step=contents.manifest.step
        )
        checksum = xxhash.xxh3_64_intdigest(text)
        # Only a COMPLETE slot counts as having a shared part, so that file gets this state,
        # although it has no own part.
        if section_kind is SectionKind.SHARED:
            header = replace(
                header,
                state=COMPLETE,
                shared_arrays=image_bytes,
                shared_text=len(text),
                shared_xxh3=checksum,
            )
        else:
            header = replace(
                header,
                state=OWN_ONLY,
                own_arrays=image_bytes,
                own_text=len(text),
                own_xxh3=checksum,
            )
        out.write(header.pack())
        out.seek(HEADER + image_bytes)
        out.write(text)


def _read_segment(
    contents: CheckpointContents, sources: Sequence[bytes | FileExtent], start: int
) -> Iterator[bytes | memoryview]:
    """Yield the verified bytes of the segment that begins at byte ``start`` of an image."""
    for source, offset in zip(sources, accumulate(map(_size_of, sources), initial=0), strict=False):
        first = max(start - offset, 0)
        size = min(start + SEGMENT_BYTES - offset, _size_of(source)) - first
        if size > 0 and isinstance(source, bytes):
            yield source[first : first + size]
        elif size > 0 and isinstance(source, FileExtent):
            yield from contents.chunks(FileExtent(source.file, first, size))


def _size_of(source: bytes | FileExtent) -> int:
    return len(source) if isinstance(source, bytes) else source.size


def _list_parts(old_ranks: Sequence[int]) -> list[tuple[int, SectionKind]]:
    """Return (rank, part) for each file to stage. Rank 0 stands for the replicated part."""
    return [(0, SectionKind.SHARED), *((rank, SectionKind.OWN) for rank in old_ranks)]


def _plan_image(
    contents: CheckpointContents, rank: int, section_kind: SectionKind
) -> list[bytes | FileExtent]:
    """Plan the image of a part: a JSON header with each array's offsets, then the files' data.

    The header and each file are padded to a multiple of ALIGN bytes.
    """
    sources: list[bytes | FileExtent] = []
    start_by_file = {}
    for file in contents.files(rank, section_kind):
        start_by_file[file.name] = sum(map(_size_of, sources))
        data_bytes = file.bytes - file.index_bytes
        sources += [FileExtent(file.name, 0, data_bytes), bytes(-data_bytes % ALIGN)]
    arrays = {}
    for path, extent in contents.extents(rank, section_kind).items():
        start = start_by_file[extent.file] + extent.start
        arrays[path] = {"data_offsets": [start, start + extent.size]}
    header = json.dumps(arrays).encode()
    header += b" " * (-(LENGTH_BYTES + len(header)) % ALIGN)
    return [len(header).to_bytes(LENGTH_BYTES, "little") + header, *sources]
