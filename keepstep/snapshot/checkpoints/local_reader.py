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
from typing import Any, BinaryIO

import numpy as np
import xxhash

from keepstep.snapshot.checkpoints.contents import CheckpointContents, FileExtent
from keepstep.snapshot.formats.checkpoint_format import (
    FROZEN,
    LARGEST_MANIFEST,
    MANIFEST,
    FileEntry,
    is_frozen,
    missing_frozen_error,
    parse_manifest,
)
from keepstep.snapshot.formats.slots import SectionKind
from keepstep.snapshot.formats.tar import read_tar_members
from keepstep.state.shards import ShardBox, plan_copies, whole_box
from keepstep.state.tree import LeafSpec, StateError, unflatten_tree


class CheckpointWarning(UserWarning):
    """The result may not be what the user expects."""


@dataclass(frozen=True)
class StoredPiece:
    """One array as a rank saved it."""

    rank: int
    part: SectionKind
    spec: LeafSpec


@dataclass(frozen=True)
class StoredArray:
    """An array that has not been read yet.

    ``spec`` describes all of it, and ``pieces`` fill it, or fill its flattened form.
    """

    spec: LeafSpec
    pieces: Sequence[tuple[ShardBox, StoredPiece]]


@contextmanager
def _with_remedy() -> Iterator[None]:
    try:
        yield
    except StateError as error:
        raise StateError(f"{error}. Download it again, or use another step") from error


class StoredFiles:
    """The files of the checkpoint at ``path``.

    Every method raises StateError if they are damaged, and OSError.
    """

    def __init__(self, path: Path) -> None:
        if path.is_dir():
            self._places = {
                file.name: (file, 0, file.stat().st_size)
                for file in path.iterdir()
                if file.is_file()
            }
        else:
            with path.open("rb") as file:
                self._places = {
                    name: (path, *place) for name, place in read_tar_members(file).items()
                }
        if MANIFEST not in self._places:
            raise StateError(
                f"it has no {MANIFEST}. Use a tar from `keepstep checkpoints download`, "
                "or a folder whose name begins with step-"
            )
        with self._open(MANIFEST, 0) as opened:
            self.manifest = parse_manifest(
                opened.read(min(self._places[MANIFEST][2], LARGEST_MANIFEST))
            )
        self._contents = CheckpointContents(self.manifest, self._open_at)
        self._extents = cache(self._contents.extents)
        for entry in self.manifest.files:
            if is_frozen(entry.name) and entry.name not in self._places:
                beside = path.resolve().parent / FROZEN / entry.name
                if not beside.is_file():
                    raise missing_frozen_error(entry.name)
                self._places[entry.name] = beside, 0, beside.stat().st_size
            if entry.name not in self._places or self._places[entry.name][2] != entry.bytes:
                raise StateError(
                    f"{entry.name} is missing, or does not have {entry.bytes} bytes. "
                    "Download the checkpoint again"
                )

    @_with_remedy()
    def trees(self) -> tuple[Any, list[Any]]:
        """Return (the tree that all ranks share, the own tree of each rank), with a StoredArray for
        each array.
        """
        return self._tree(0, SectionKind.SHARED), [
            self._tree(rank, SectionKind.OWN) for rank in range(self.manifest.world_size)
        ]

    def read(self, array: StoredArray) -> memoryview:
        """Return the bytes of the whole array, in C order. They belong to the caller."""
        spec = array.spec
        pieces = array.pieces
        if not spec.size:
            return memoryview(bytearray())
        if len(pieces[0][0].shape) != len(spec.shape):
            spec = replace(spec, shape=(math.prod(spec.shape),))
        if pieces[0][0] == whole_box(spec.shape):
            return self._bytes(pieces[0][1])
        width = spec.size // math.prod(spec.shape)
        copies = plan_copies(whole_box(spec.shape), [box for box, _ in pieces])
        if sum(self._extent(piece).size for piece in {piece for _, piece in pieces}) < spec.size:
            raise StateError(
                f"the saved shards of {spec.path} have fewer bytes than its shape needs. "
                "Use another checkpoint"
            )
        # As bytes, because NumPy lacks types such as bfloat16.
        out = np.empty((*spec.shape, width), np.uint8)
        for copy in copies:
            box, piece = pieces[copy.piece]
            target = out[copy.target]
            # The usual shard needs no buffer.
            if target.flags.c_contiguous and target.size == piece.spec.size:
                self._bytes(piece, target.reshape(-1).data)
            else:
                target[...] = np.frombuffer(self._bytes(piece), np.uint8).reshape(
                    *box.shape, width
                )[copy.source]
        return out.reshape(-1).data

    @_with_remedy()
    def digest(self, piece: StoredPiece) -> str:
        """Return a checksum of the piece's bytes."""
        digest = xxhash.xxh3_64()
        for chunk in self._contents.chunks(self._extent(piece)):
            digest.update(chunk)
        return digest.hexdigest()

    def _tree(self, rank: int, part: SectionKind) -> Any:
        arrays = [
            StoredArray(spec, [(whole_box(spec.shape), StoredPiece(rank, part, spec))])
            for spec in self._contents.specs(rank, part)
        ]
        return unflatten_tree(self._contents.tree(rank, part).skeleton, arrays)

    def _extent(self, piece: StoredPiece) -> FileExtent:
        return self._extents(piece.rank, piece.part)[piece.spec.path]

    @_with_remedy()
    def _bytes(self, piece: StoredPiece, into: memoryview | None = None) -> memoryview:
        extent = self._extent(piece)
        at = 0
        data = np.empty(extent.size, np.uint8).data if into is None else into
        for chunk in self._contents.chunks(extent):
            data[at : at + len(chunk)] = chunk
            at += len(chunk)
        return data

    def _open_at(self, file: FileEntry, start: int) -> BinaryIO:
        return self._open(file.name, start)

    def _open(self, name: str, start: int) -> BinaryIO:
        path, offset, _ = self._places[name]
        file = path.open("rb")
        file.seek(offset + start)
        return file
