"""Copies a node's share of a checkpoint into a folder of shared memory, in the format of slots.

A slot is the file that normally holds a rank's snapshot, so ranks and peers need to read only that
format. The folder has one file with the shared part, which is equal on all ranks, and one with the
own part of each rank in the share. The old ranks are those that saved the checkpoint. An image is a
header that says where the arrays are, then the data of the checkpoint's files as it is.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import zip_longest
from pathlib import Path

import xxhash

from keepstep.snapshot.checkpoints.contents import CheckpointContents, FileExtent
from keepstep.snapshot.formats.blocks import BLOCK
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
from workers.storage.folders import MOST_THREADS
from workers.system.background import map_in_threads

_LENGTH_BYTES = 8  # an image begins with the length of its JSON header
# What one thread copies at a time. Whole blocks, so that their checksums can be joined.
SEGMENT_BYTES = 256 * BLOCK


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

    Threads copy segments of all parts at once, so even a single large file is read in parallel.
    ``report`` gets the size of each piece that was read. Raises StateError and OSError.
    """
    files = [_StagedFile(contents, rank, kind, folder) for rank, kind in _list_parts(old_ranks)]
    copies = [
        [partial(file.copy_segment, start, report) for start in file.starts] for file in files
    ]
    # Alternate between the files, because the kernel lets only one thread write to each.
    alternating = [copy for row in zip_longest(*copies) for copy in row if copy]
    map_in_threads(lambda copy: copy(), alternating, MOST_THREADS)
    for file in files:
        file.finish()


class _StagedFile:
    """A slot file: a header, the image of the arrays, and a text with checksums and description."""

    def __init__(
        self, contents: CheckpointContents, rank: int, section_kind: SectionKind, folder: Path
    ) -> None:
        self._contents = contents
        self._rank = rank
        self._section_kind = section_kind
        self._sources = _plan_image(contents, rank, section_kind)
        self._image_bytes = sum(map(_size_of, self._sources))
        self.starts = range(0, self._image_bytes, SEGMENT_BYTES)
        self._sums_by_start: dict[int, bytes] = {}
        # A running rank has several slots, but a staged one needs only the first.
        is_shared = section_kind is SectionKind.SHARED
        self._path = folder / SHARED_FILE if is_shared else slot_path(folder, rank, 0)
        self._path.touch()

    def copy_segment(self, start: int, report: Callable[[int], None]) -> None:
        """Copy the segment of the image at ``start``. The data is verified as it is read."""
        checksums = RunningChecksums()
        with open(self._path, "r+b") as out:
            out.seek(HEADER + start)
            for chunk in self._read_image(start, start + SEGMENT_BYTES):
                checksums.add(chunk)
                out.write(chunk)
                report(len(chunk))
        self._sums_by_start[start] = checksums.sums()

    def _read_image(self, start: int, end: int) -> Iterator[bytes | memoryview]:
        offset = 0  # of ``source`` in the image
        for source in self._sources:
            first = max(start - offset, 0)
            size = min(end - offset, _size_of(source)) - first
            offset += _size_of(source)
            if size > 0 and isinstance(source, bytes):
                yield source[first : first + size]
            elif size > 0 and isinstance(source, FileExtent):
                yield from self._contents.chunks(FileExtent(source.file, first, size))

    def finish(self) -> None:
        """Write the text and the header, after all segments."""
        manifest = self._contents.manifest
        tree = self._contents.tree(self._rank, self._section_kind)
        # A skeleton is the state's structure. In a slot, it has placeholders: the reader
        # replaces {"v": 0} with entry 0 of "scalars". A checkpoint's skeleton has its scalars
        # filled in already. So we store all of it as entry 0, behind a single placeholder.
        description = {"skeleton": {"v": 0}, "scalars": [tree.skeleton], "leaves": tree.leaves}
        sums = b"".join(self._sums_by_start[start] for start in self.starts)
        text = sums + json.dumps(description).encode()
        # Start from an empty header, and fill in the sizes of the one part that this file has.
        header = replace(
            NOTHING, rank=self._rank, world_size=manifest.world_size, step=manifest.step
        )
        checksum = xxhash.xxh3_64_intdigest(text)
        # Only a COMPLETE slot counts as having a shared part, so that file gets this state,
        # although it has no own part.
        if self._section_kind is SectionKind.SHARED:
            header = replace(
                header,
                state=COMPLETE,
                shared_arrays=self._image_bytes,
                shared_text=len(text),
                shared_xxh3=checksum,
            )
        else:
            header = replace(
                header,
                state=OWN_ONLY,
                own_arrays=self._image_bytes,
                own_text=len(text),
                own_xxh3=checksum,
            )
        with open(self._path, "r+b") as out:
            out.write(header.pack())
            out.seek(HEADER + self._image_bytes)
            out.write(text)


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
    sources: list[bytes | FileExtent] = [len(header).to_bytes(_LENGTH_BYTES, "little") + header]
    for extent in data_extents:
        sources += [extent, bytes(-extent.size % ALIGN)]
    return sources
