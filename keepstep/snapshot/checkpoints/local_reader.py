"""Reads whole arrays from the pieces that ranks have saved, and opens checkpoints on this machine.

Bytes are verified before they are used. Only the wanted array, or a slab of it, is in memory.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, NamedTuple

import numpy as np

from keepstep.snapshot.checkpoint_format import (
    FROZEN,
    LARGEST_MANIFEST,
    MANIFEST,
    is_frozen,
    missing_frozen_error,
    parse_manifest,
)
from keepstep.snapshot.checkpoints.contents import (
    CheckpointContents,
    FileExtent,
    build_contents,
    read_tar_members,
)
from keepstep.snapshot.slots import SectionKind
from keepstep.state.shards import ShardBox, plan_copies, whole_box
from keepstep.state.tree import LeafSpec, StateError, unflatten_tree
from keepstep.system.xxh3 import Xxh3

if TYPE_CHECKING:
    import torch

SLAB_BYTES = 32 << 20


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


def open_local_contents(path: Path) -> CheckpointContents:
    """Open a checkpoint's folder, or a tar as the server sends it. Raises StateError, OSError."""
    locations = _locate_files(path)

    def open_file(name: str, start: int) -> BinaryIO:
        file = locations[name].path.open("rb")
        file.seek(locations[name].offset + start)
        return file

    if MANIFEST not in locations:
        raise StateError(
            f"it has no {MANIFEST}. Use a tar from `keepstep job checkpoints download`, "
            "or a folder whose name begins with step-"
        )
    with open_file(MANIFEST, 0) as opened:
        manifest = parse_manifest(opened.read(min(locations[MANIFEST].size, LARGEST_MANIFEST)))
    for entry in manifest.files:
        if is_frozen(entry.name) and entry.name not in locations:
            # A frozen file has arrays that never change. In a job's storage, the checkpoints
            # share such files in a folder beside theirs.
            beside = path.resolve().parent / FROZEN / entry.name
            if not beside.is_file():
                raise missing_frozen_error(entry.name)
            locations[entry.name] = _FileLocation(beside, 0, beside.stat().st_size)
        if entry.name not in locations or locations[entry.name].size != entry.bytes:
            raise StateError(
                f"{entry.name} is missing, or does not have {entry.bytes} bytes. "
                "Download the checkpoint again"
            )
    return build_contents(manifest, lambda file, start: open_file(file.name, start))


class StoredFiles:
    """The arrays of a checkpoint. Every method raises StateError at damage, and OSError."""

    def __init__(self, contents: CheckpointContents) -> None:
        self.manifest = contents.manifest
        self._contents = contents
        self._extents = cache(contents.extents)

    @_with_remedy()
    def trees(self) -> tuple[Any, list[Any]]:
        """Return the replicated tree, and each rank's own tree. Their arrays are StoredArrays."""
        replicated = self._load_tree(0, SectionKind.SHARED)
        ranks = range(self.manifest.world_size)
        return replicated, [self._load_tree(rank, SectionKind.OWN) for rank in ranks]

    def read(self, array: StoredArray) -> memoryview:
        """Return the bytes of the whole array, in C order. They belong to the caller."""
        return next(self.read_slabs(array, array.spec.size), memoryview(bytearray()))

    def read_slabs(self, array: StoredArray, limit: int = SLAB_BYTES) -> Iterator[memoryview]:
        """Yield the bytes of the whole array in C order, ``limit`` or one row at a time."""
        spec = array.spec
        if not spec.size:
            return
        first_box, first_piece = array.pieces[0]
        # The pieces may be those of the flattened array.
        shape = spec.shape if len(first_box.shape) == len(spec.shape) else (math.prod(spec.shape),)
        if first_box == whole_box(shape):
            size = self._extent(first_piece).size
            for start in range(0, size, limit):
                yield self._read_range(first_piece, start, _allocate(min(limit, size - start)))
            return
        # Check this before we allocate, because a forged shape could ask for any amount of memory.
        distinct_pieces = {piece for _, piece in array.pieces}
        if sum(self._extent(piece).size for piece in distinct_pieces) < spec.size:
            plan_copies(whole_box(shape), [box for box, _ in array.pieces])  # names missing ones
            raise StateError(
                f"the saved shards of {spec.path} have fewer bytes than its shape needs. "
                "Use another checkpoint"
            )
        rows, *row_shape = shape
        slab_rows = max(1, limit * rows // spec.size)
        for row in range(0, rows, slab_rows):
            offset = (row, *[0] * len(row_shape))
            yield self._join_box(array, ShardBox(offset, (min(slab_rows, rows - row), *row_shape)))

    def _join_box(self, array: StoredArray, wanted: ShardBox) -> memoryview:
        """Copy whole rows of a sharded array out of its pieces."""
        itemsize = array.spec.size // math.prod(array.spec.shape)
        copies = plan_copies(wanted, [box for box, _ in array.pieces])
        # Give each element a last axis of bytes, because NumPy lacks types such as bfloat16.
        joined = np.empty((*wanted.shape, itemsize), np.uint8)
        for copy in copies:
            box, piece = array.pieces[copy.piece]
            rows, *columns = copy.source
            row_bytes = piece.spec.size // box.shape[0]
            start, size = rows.start * row_bytes, (rows.stop - rows.start) * row_bytes
            target = joined[copy.target]
            if target.flags.c_contiguous and target.size == size:
                self._read_range(piece, start, target.reshape(-1).data)
            else:
                shard = np.frombuffer(self._read_range(piece, start, _allocate(size)), np.uint8)
                target[...] = shard.reshape(-1, *box.shape[1:], itemsize)[(slice(None), *columns)]
                del shard  # free it before we read the next one
        return joined.reshape(-1).data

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
    def _read_range(self, piece: StoredPiece, start: int, into: memoryview) -> memoryview:
        """Fill ``into`` with the verified bytes of a piece from ``start`` on, and return it."""
        extent = self._extent(piece)
        offset = 0
        wanted = replace(extent, start=extent.start + start, size=len(into))
        for chunk in self._contents.chunks(wanted):
            into[offset : offset + len(chunk)] = chunk
            offset += len(chunk)
        return into


def _allocate(size: int) -> memoryview:
    return np.empty(size, np.uint8).data


def as_tensor(data: memoryview, dtype: str, shape: tuple[int, ...]) -> torch.Tensor:
    """Return a torch tensor that uses the memory of ``data``."""
    import torch

    torch_dtype = getattr(torch, dtype)
    # ``frombuffer`` refuses an empty buffer.
    return (
        torch.frombuffer(data, dtype=torch_dtype).view(shape)
        if len(data)
        else torch.empty(shape, dtype=torch_dtype)
    )
