"""What a checkpoint holds and where, in a folder, a bucket or a tar: the one way to read it.

It reads only what is asked for, and returns only verified bytes. This module loads no NumPy,
because servers and coordinators use it too.

A checkpoint has two kinds of parts: the shared one, which is equal on all ranks, and each rank's
own.
"""

from __future__ import annotations

import os
import tarfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from io import RawIOBase
from typing import IO, BinaryIO, cast

from keepstep.snapshot.checkpoint_format import (
    MANIFEST,
    MOST_RANKS,
    CheckpointFileIndex,
    CheckpointManifest,
    FileEntry,
    SavedTree,
    checksum_error,
    parse_index,
    rank_file,
    shared_file,
)
from keepstep.snapshot.layout import BLOCK, matches_checksums, specs_from_json
from keepstep.snapshot.slots import SectionKind
from keepstep.state.tree import LeafSpec, StateError, check_spec

# Opens a file at a byte.
FileOpener = Callable[[FileEntry, int], AbstractContextManager[RawIOBase | BinaryIO]]


@dataclass(frozen=True, slots=True)
class FileExtent:
    """A range of a file, in bytes."""

    file: str
    start: int
    size: int


class CheckpointContents:
    """Reads a checkpoint's trees and arrays. The shared part is the same for every ``rank``.

    Threads may share this object. All methods raise StateError and OSError.
    """

    def __init__(self, manifest: CheckpointManifest, open_at: FileOpener) -> None:
        self.manifest = manifest
        self._open_at = open_at
        self._files = {file.name: file for file in manifest.files}
        self._indexes: dict[str, CheckpointFileIndex] = {}
        # The start and bytes of each file's last block read, because neighbors share a block.
        self._last_blocks: dict[str, tuple[int, memoryview]] = {}

    def tree(self, rank: int, section_kind: SectionKind) -> SavedTree:
        """Return the description of a part, without reading an array."""
        tree = self._find_tree(rank, section_kind)
        if tree is None:
            raise StateError(
                f"the checkpoint of step {self.manifest.step} has no {section_kind} state "
                f"of rank {rank}"
            )
        return tree

    def _find_tree(self, rank: int, section_kind: SectionKind) -> SavedTree | None:
        first_file = shared_file(0) if section_kind is SectionKind.SHARED else rank_file(rank)
        return self._index(first_file).tree

    def specs(self, rank: int, section_kind: SectionKind) -> list[LeafSpec]:
        """Return the arrays of a part, in the order of its tree."""
        try:
            specs = specs_from_json(self.tree(rank, section_kind).leaves)
            for spec in specs:
                check_spec(spec)
            return specs
        except (TypeError, ValueError) as error:
            raise StateError(
                f"the description of the saved state is invalid: {type(error).__name__}: {error}"
            ) from error

    def files(self, rank: int, section_kind: SectionKind) -> list[FileEntry]:
        """Return the files that a part needs."""
        if section_kind is SectionKind.SHARED:
            names = [name for name in self._files if name.startswith("shared-")]
        else:
            names = [rank_file(rank)]
        # An index may name further files, such as that of the frozen arrays.
        names += [other for name in names for other in self._index(name).files]
        return [self._file(name) for name in dict.fromkeys(names)]

    def extents(self, rank: int, section_kind: SectionKind) -> dict[str, FileExtent]:
        """Return where each array of a part is, by path, in the order of its tree.

        Tied arrays have equal extents.
        """
        files = [file.name for file in self.files(rank, section_kind)]
        stored = {
            path: FileExtent(name, *place)
            for name in files
            for path, place in self._index(name).arrays.items()
        }
        specs = self.specs(rank, section_kind)
        for spec in specs:
            if spec.path not in stored or stored[spec.path].size != spec.size:
                raise StateError(
                    f"the saved array {spec.path} is missing, or does not have {spec.size} bytes"
                )
        return {spec.path: stored[spec.path] for spec in specs}

    def sums(self, name: str) -> bytes:
        """Return the checksums of a file's blocks, which end where its index begins."""
        return self._index(name).sums

    def chunks(self, extent: FileExtent) -> Iterator[memoryview]:
        """Yield the bytes of any range before a file's index.

        It reads only the blocks that the range touches.
        """
        return self._read_verified(extent, self.sums(extent.file))

    def _read_verified(self, extent: FileExtent, sums: bytes) -> Iterator[memoryview]:
        file = self._file(extent.file)
        data_end = file.bytes - file.index_bytes
        position = extent.start
        end = extent.start + extent.size
        if not 0 <= position <= end <= data_end:
            raise StateError(f"{file.name} has no bytes {position} to {end}")

        cached_start, cached = self._last_blocks.get(file.name, (0, memoryview(b"")))
        if cached_start <= position < cached_start + len(cached):
            head = cached[position - cached_start : end - cached_start]
            yield head
            position += len(head)
        if position == end:
            return

        # A checksum covers a whole block, so widen the range to the limits of blocks.
        blocks_start = position - position % BLOCK
        blocks_end = min(end + -end % BLOCK, data_end)
        with self._open_at(file, blocks_start) as opened:
            for start in range(blocks_start, blocks_end, BLOCK):
                data = memoryview(read_exactly(opened, min(BLOCK, blocks_end - start), file.name))
                if not matches_checksums(data, sums, start):
                    raise checksum_error(file.name)
                self._last_blocks[file.name] = start, data
                yield data[max(position - start, 0) : end - start]

    def _file(self, name: str) -> FileEntry:
        if name not in self._files:
            raise StateError(f"the manifest of step {self.manifest.step} does not list {name}")
        return self._files[name]

    def _index(self, name: str) -> CheckpointFileIndex:
        if name not in self._indexes:
            self._indexes[name] = self._read_index(self._file(name))
        return self._indexes[name]

    def _read_index(self, file: FileEntry) -> CheckpointFileIndex:
        with self._open_at(file, file.bytes - file.index_bytes) as opened:
            return parse_index(file, read_exactly(opened, file.index_bytes, file.name))


def build_contents(manifest: CheckpointManifest, open_at: FileOpener) -> CheckpointContents:
    """Return the reader for the manifest's format."""
    if manifest.format == 1:
        from keepstep.older_data.format_1 import Format1Contents

        return Format1Contents(manifest, open_at)
    return CheckpointContents(manifest, open_at)


def read_exactly(file: RawIOBase | BinaryIO, size: int, name: str) -> bytes:
    data = b""
    while len(data) < size:
        more = file.read(size - len(data))
        if not more:
            raise StateError(f"{name} ends early; it was truncated")
        data += more
    return data


MOST_ENTRIES = 3 * MOST_RANKS
HEADER_BYTES = 16384  # of one entry
LONGEST_NAME = 64  # of a checkpoint's files


class _HeaderReader:
    """Gives tarfile only ``allowance`` more bytes.

    It would load a header of any size into memory.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.seek = file.seek
        self.tell = file.tell
        self.allowance = HEADER_BYTES

    def read(self, size: int) -> bytes:
        if not 0 <= size <= self.allowance:
            raise tarfile.ReadError("a header is too large")
        self.allowance -= size
        return self._file.read(size)


def read_tar_members(file: IO[bytes]) -> dict[str, tuple[int, int]]:
    """Return (offset, size) in bytes of each file in the tar of one checkpoint, by name.

    Raises StateError, OSError.
    """
    members: dict[str, tuple[int, int]] = {}
    try:
        for entry in _read_entries(file):
            name = entry.name.rpartition("/")[2]
            if not entry.isfile() or len(name) > LONGEST_NAME:
                continue
            if name == MANIFEST and name in members:
                raise StateError(
                    "this tar file holds several checkpoints. Unpack it, and use the folder of one"
                )
            members[name] = entry.offset_data, entry.size
    except (tarfile.TarError, ValueError, IndexError) as error:
        raise StateError(
            f"it is not a complete tar file ({error}). "
            "Download it again, or unpack it if it is compressed"
        ) from error
    return members


def _read_entries(file: IO[bytes]) -> Iterator[tarfile.TarInfo]:
    """Yield the entries of an untrusted tar, with bounded memory. Raises tarfile.ReadError."""
    file_size = file.seek(0, os.SEEK_END)
    file.seek(0)
    # tarfile would load a header of any size, so this reader gives it only ``allowance`` bytes. We
    # renew that allowance for each entry.
    reader = _HeaderReader(file)
    with tarfile.open(fileobj=cast(IO[bytes], reader), mode="r:") as tar:
        for count, entry in enumerate(iter(tar.next, None), 1):
            if count > MOST_ENTRIES:
                raise tarfile.ReadError(f"it has more than {MOST_ENTRIES} entries")
            # ``tar.offset`` is where the next header starts.
            if not (0 <= entry.size <= file_size and entry.offset_data <= tar.offset <= file_size):
                raise tarfile.ReadError("unexpected end of data")
            yield entry
            reader.allowance = HEADER_BYTES
            vars(tar).update(members=[], pax_headers={})  # tarfile would keep all headers
