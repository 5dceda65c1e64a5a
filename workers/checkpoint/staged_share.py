"""Copies a node's share of a checkpoint into a folder of shared memory, in the format of slots.

So ranks and peers need only that format. The folder has the shared part in one file, and a file
with the own part of each rank in the share. An image is a header that says where the arrays are,
then the data of the checkpoint's files as it is.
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


def assign_old_ranks(ranks: Sequence[int], world_size: int, saved_by: int) -> list[int]:
    """Return which of the ``saved_by`` old ranks the node of ``ranks`` keeps.

    Each has one node, which probably needs most of it.
    """

    def first_old_rank(rank: int) -> int:
        return -(-rank * saved_by // world_size)  # rounded up

    return [old for rank in ranks for old in range(first_old_rank(rank), first_old_rank(rank + 1))]


def size_of_share(contents: CheckpointContents, share: Sequence[int]) -> int:
    """Return about how many bytes ``write_staged`` takes. Raises StateError and OSError."""
    return sum(file.bytes for part in _parts(share) for file in contents.files(*part))


def write_staged(
    contents: CheckpointContents,
    share: Sequence[int],
    folder: Path,
    abandoned: threading.Event | None,
) -> None:
    """Write and verify the files. Raises StateError and OSError, also once ``abandoned`` is set."""
    manifest = contents.manifest
    for rank, part in _parts(share):
        tree = contents.tree(rank, part)
        sums = RunningChecksums()
        path = folder / SHARED_FILE if part is SectionKind.SHARED else slot_path(folder, rank, 0)
        with open(path, "wb") as out:
            out.seek(HEADER)
            for chunk in _image(contents, rank, part):
                if abandoned is not None and abandoned.is_set():
                    raise InterruptedError("the copy was canceled")
                sums.add(chunk)
                out.write(chunk)
            size = out.tell() - HEADER
            # The skeleton has its scalars already, so it passes as a single one.
            description = {"skeleton": {"v": 0}, "scalars": [tree.skeleton], "leaves": tree.leaves}
            text = sums.sums() + json.dumps(description).encode()
            out.write(text)
            header = replace(NOTHING, rank=rank, world_size=manifest.world_size, step=manifest.step)
            checksum = xxhash.xxh3_64_intdigest(text)
            if part is SectionKind.SHARED:
                header = replace(
                    header,
                    state=COMPLETE,
                    shared_arrays=size,
                    shared_text=len(text),
                    shared_xxh3=checksum,
                )
            else:
                header = replace(
                    header, state=OWN_ONLY, own_arrays=size, own_text=len(text), own_xxh3=checksum
                )
            out.seek(0)
            out.write(header.pack())


def _parts(share: Sequence[int]) -> list[tuple[int, SectionKind]]:
    return [(0, SectionKind.SHARED), *((rank, SectionKind.OWN) for rank in share)]


def _image(
    contents: CheckpointContents, rank: int, part: SectionKind
) -> Iterator[bytes | memoryview]:
    files = [
        FileExtent(file.name, 0, file.bytes - file.index_bytes)
        for file in contents.files(rank, part)
    ]
    starts = {}
    end = 0
    for file in files:
        starts[file.file] = end
        padding = -file.size % ALIGN
        end += file.size + padding
    places = {
        path: (starts[at.file] + at.start, at.size)
        for path, at in contents.extents(rank, part).items()
    }
    text = json.dumps(
        {path: {"data_offsets": [start, start + size]} for path, (start, size) in places.items()}
    ).encode()
    text += b" " * (-(8 + len(text)) % ALIGN)
    yield len(text).to_bytes(8, "little") + text
    for file in files:
        yield from contents.chunks(file)
        yield bytes(-file.size % ALIGN)
