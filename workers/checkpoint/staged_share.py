"""Copies a node's share of a checkpoint into a folder of shared memory, in the format of slots.

A slot is the file that normally holds a rank's snapshot, so ranks and peers need to read only that
format. The folder has one file with the shared part, which is equal on all ranks, and one with the
own part of each rank in the share. The old ranks are those that saved the checkpoint. An image is a
header that says where the arrays are, then the data of the checkpoint's files as it is.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import xxhash

from keepstep.snapshot.checkpoints.contents import CheckpointContents, FileExtent
from keepstep.snapshot.formats.file_index import RunningChecksums
from keepstep.snapshot.formats.layout import ALIGN
from keepstep.snapshot.formats.slots import (
    COMPLETE,
    HEADER,
    NOTHING,
    OWN_ONLY,
    SectionKind,
    slot_path,
)
from keepstep.snapshot.reading.remote_shards import SHARED_FILE

_LENGTH_BYTES = 8  # an image begins with the length of its JSON header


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
    abandoned: threading.Event | None,
) -> None:
    """Write the replicated part and the rank-local parts of ``old_ranks`` as slot files.

    A slot file has a header, the image of the arrays, and a text with checksums and description.
    The data is verified as it is read. Raises StateError and OSError, also once ``abandoned`` is
    set.
    """
    manifest = contents.manifest
    for rank, section_kind in _list_parts(old_ranks):
        tree = contents.tree(rank, section_kind)
        checksums = RunningChecksums()
        # A running rank has several slots, but a staged one needs only the first.
        path = (
            folder / SHARED_FILE
            if section_kind is SectionKind.SHARED
            else slot_path(folder, rank, 0)
        )
        with open(path, "wb") as out:
            out.seek(HEADER)  # the header comes last, because it needs the sizes
            for chunk in _stream_image(contents, rank, section_kind):
                if abandoned is not None and abandoned.is_set():
                    raise InterruptedError("the copy was canceled")
                checksums.add(chunk)
                out.write(chunk)
            image_bytes = out.tell() - HEADER
            # A skeleton is the state's structure. In a slot, it has placeholders: the reader
            # replaces {"v": 0} with entry 0 of "scalars". A checkpoint's skeleton has its scalars
            # filled in already. So we store all of it as entry 0, behind a single placeholder.
            description = {"skeleton": {"v": 0}, "scalars": [tree.skeleton], "leaves": tree.leaves}
            text = checksums.sums() + json.dumps(description).encode()
            out.write(text)
            # Start from an empty header, and fill in the sizes of the one part that this file has.
            header = replace(NOTHING, rank=rank, world_size=manifest.world_size, step=manifest.step)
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
            out.seek(0)
            out.write(header.pack())


def _list_parts(old_ranks: Sequence[int]) -> list[tuple[int, SectionKind]]:
    """Return (rank, part) for each file to stage. Rank 0 stands for the replicated part."""
    return [(0, SectionKind.SHARED), *((rank, SectionKind.OWN) for rank in old_ranks)]


def _stream_image(
    contents: CheckpointContents, rank: int, section_kind: SectionKind
) -> Iterator[bytes | memoryview]:
    """Yield the image of a part: a JSON header with each array's offsets, then the files' data.

    The header and each file are padded to a multiple of ALIGN bytes.
    """
    data_extents = [  # each file without the index at its end
        FileExtent(file.name, 0, file.bytes - file.index_bytes)
        for file in contents.files(rank, section_kind)
    ]
    start_by_file = {}
    next_start = 0
    for extent in data_extents:
        start_by_file[extent.file] = next_start
        padding = -extent.size % ALIGN
        next_start += extent.size + padding
    arrays = {}
    for path, extent in contents.extents(rank, section_kind).items():
        start = start_by_file[extent.file] + extent.start
        arrays[path] = {"data_offsets": [start, start + extent.size]}
    header = json.dumps(arrays).encode()
    header += b" " * (-(_LENGTH_BYTES + len(header)) % ALIGN)
    yield len(header).to_bytes(_LENGTH_BYTES, "little") + header
    for extent in data_extents:
        yield from contents.chunks(extent)
        yield bytes(-extent.size % ALIGN)
