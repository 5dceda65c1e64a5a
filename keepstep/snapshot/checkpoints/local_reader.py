"""Reads arrays from a checkpoint on this machine: a folder, or a tar as the server sends it.

Bytes are verified before they are used. Only the wanted array is in memory.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import numpy as np

from keepstep.snapshot.checkpoint_format import (
    FROZEN,
    LARGEST_MANIFEST,
    MANIFEST,
    FileEntry,
    is_frozen,
    missing_frozen_error,
    parse_manifest,
)
from keepstep.snapshot.checkpoints.contents import FileExtent, build_contents, read_tar_members
from keepstep.snapshot.slots import SectionKind
from keepstep.state.shards import ShardBox, plan_copies, whole_box
from keepstep.state.tree import LeafSpec, StateError, unflatten_tree
from keepstep.system.xxh3 import Xxh3


class CheckpointWarning(UserWarning):
    """The result may not be what the user expects."""


@dataclass(frozen=True)
class StoredPiece:
    """One array as a rank saved it."""

    rank: int
    section_kind: SectionKind
    spec: LeafSpec


@dataclass(frozen=True)
class StoredArray:
    """An array that has not been read yet.

    ``spec`` describes all of it, and ``pieces`` fill it, or fill its flattened form.
    """

    spec: LeafSpec
    pieces: Sequence[tuple[ShardBox, StoredPiece]]


class _FileLocation(NamedTuple):
    """Where the bytes of a checkpoint's file are: in a file of its own, or inside a tar."""

    path: Path
    offset: int
    size: int


def _locate_files(path: Path) -> dict[str, _FileLocation]:
    """Return the files in a folder or a tar by name."""
    if path.is_dir():
        return {
            file.name: _FileLocation(file, 0, file.stat().st_size)
            for file in path.iterdir()
            if file.is_file()
        }
    with path.open("rb") as tar:
        members = read_tar_members(tar)
    return {name: _FileLocation(path, offset, size) for name, (offset, size) in members.items()}


@contextmanager
def _with_remedy() -> Iterator[None]:
    """Add advice for the user to a StateError about damaged files."""
    try:
        yield
    except StateError as error:
        raise StateError(f"{error}. Download it again, or use another step") from error


class StoredFiles:
    """The files of the checkpoint at ``path``.

    Every method raises StateError if they are damaged, and OSError.
    """

    def __init__(self, path: Path) -> None:
        self._locations = _locate_files(path)
        if MANIFEST not in self._locations:
            raise StateError(
                f"it has no {MANIFEST}. Use a tar from `keepstep job checkpoints download`, "
                "or a folder whose name begins with step-"
            )
        with self._open(MANIFEST, 0) as opened:
            size = min(self._locations[MANIFEST].size, LARGEST_MANIFEST)
            self.manifest = parse_manifest(opened.read(size))
        self._contents = build_contents(self.manifest, self._open_at)
        self._extents = cache(self._contents.extents)
        for entry in self.manifest.files:
            if is_frozen(entry.name) and entry.name not in self._locations:
                # A frozen file has arrays that never change. In a job's storage, the checkpoints
                # share such files in a folder beside theirs.
                beside = path.resolve().parent / FROZEN / entry.name
                if not beside.is_file():
                    raise missing_frozen_error(entry.name)
                self._locations[entry.name] = _FileLocation(beside, 0, beside.stat().st_size)
            if entry.name not in self._locations or self._locations[entry.name].size != entry.bytes:
                raise StateError(
                    f"{entry.name} is missing, or does not have {entry.bytes} bytes. "
                    "Download the checkpoint again"
                )

    @_with_remedy()
    def trees(self) -> tuple[Any, list[Any]]:
        """Return the replicated tree, and each rank's own tree. Their arrays are StoredArrays."""
        replicated = self._load_tree(0, SectionKind.SHARED)
        ranks = range(self.manifest.world_size)
        return replicated, [self._load_tree(rank, SectionKind.OWN) for rank in ranks]

    def read(self, array: StoredArray) -> memoryview:
        """Return the bytes of the whole array, in C order. They belong to the caller.

        Each piece is a shard, and its box says where it lies in the whole array. Unless the first
        piece is the whole array, we copy the pieces into a new one.
        """
        spec = array.spec
        pieces = array.pieces
        if not spec.size:
            return memoryview(bytearray())
        first_box, first_piece = pieces[0]
        if len(first_box.shape) != len(spec.shape):  # the pieces are those of the flattened array
            spec = replace(spec, shape=(math.prod(spec.shape),))
        if first_box == whole_box(spec.shape):
            return self._read_piece(first_piece)

        itemsize = spec.size // math.prod(spec.shape)
        copies = plan_copies(whole_box(spec.shape), [box for box, _ in pieces])
        # Check this before we allocate, because a forged shape could ask for any amount of memory.
        distinct_pieces = {piece for _, piece in pieces}
        if sum(self._extent(piece).size for piece in distinct_pieces) < spec.size:
            raise StateError(
                f"the saved shards of {spec.path} have fewer bytes than its shape needs. "
                "Use another checkpoint"
            )
        # Give each element a last axis of bytes, because NumPy lacks types such as bfloat16.
        whole = np.empty((*spec.shape, itemsize), np.uint8)
        for copy in copies:
            box, piece = pieces[copy.piece]
            target = whole[copy.target]
            if target.flags.c_contiguous and target.size == piece.spec.size:
                # The whole shard fills one contiguous range, so read it straight into its place.
                self._read_piece(piece, into=target.reshape(-1).data)
            else:
                shard = np.frombuffer(self._read_piece(piece), np.uint8).reshape(
                    *box.shape, itemsize
                )
                target[...] = shard[copy.source]
                del shard  # free it before we read the next one
        return whole.reshape(-1).data

    @_with_remedy()
    def digest(self, piece: StoredPiece) -> str:
        """Return a checksum of the piece's bytes."""
        digest = Xxh3()
        for chunk in self._contents.chunks(self._extent(piece)):
            digest.update(chunk)
        return digest.hexdigest()

    def _load_tree(self, rank: int, section_kind: SectionKind) -> Any:
        """Return one section of a rank's saved state, with a ``StoredArray`` for each array.

        No array is read yet. Each consists of one piece: the whole array as this rank saved it.
        """
        arrays = [
            StoredArray(spec, [(whole_box(spec.shape), StoredPiece(rank, section_kind, spec))])
            for spec in self._contents.specs(rank, section_kind)
        ]
        return unflatten_tree(self._contents.tree(rank, section_kind).skeleton, arrays)

    def _extent(self, piece: StoredPiece) -> FileExtent:
        return self._extents(piece.rank, piece.section_kind)[piece.spec.path]

    @_with_remedy()
    def _read_piece(self, piece: StoredPiece, into: memoryview | None = None) -> memoryview:
        """Return the verified bytes of a piece, in the buffer ``into`` if one is given."""
        extent = self._extent(piece)
        offset = 0
        data = np.empty(extent.size, np.uint8).data if into is None else into
        for chunk in self._contents.chunks(extent):
            data[offset : offset + len(chunk)] = chunk
            offset += len(chunk)
        return data

    def _open_at(self, file: FileEntry, start: int) -> BinaryIO:
        return self._open(file.name, start)

    def _open(self, name: str, start: int) -> BinaryIO:
        path, offset, _ = self._locations[name]
        file = path.open("rb")
        file.seek(offset + start)
        return file
