"""Reads arrays from a checkpoint on this machine: a folder, or a tar as the server sends it.

A file is checked against the manifest before any of its bytes are used. Only the wanted array is in memory.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import xxhash

from keepstep.snapshot.format import LARGEST_MANIFEST, MANIFEST, SavedTree, parse_manifest, rank_file
from keepstep.snapshot.layout import extents, specs_from_json
from keepstep.snapshot.shards import Box, plan_copies, whole
from keepstep.snapshot.tar import tar_members
from keepstep.snapshot.tree import LeafSpec, StateError, unflatten

CHUNK = 1 << 20  # bytes per read for a checksum


class CheckpointWarning(UserWarning):
    """The result may not be what the user expects."""


@dataclass(frozen=True)
class Piece:
    """The bytes of one saved array, in the file ``file``."""

    file: str
    spec: LeafSpec


@dataclass(frozen=True)
class StoredArray:
    """An array that has not been read yet. ``spec`` describes all of it, and ``pieces`` fill it."""

    spec: LeafSpec
    pieces: Sequence[tuple[Box, Piece]]


class StoredFiles:
    """The files of the checkpoint at ``path``. Every method raises StateError if they are damaged, and OSError."""

    def __init__(self, path: Path) -> None:
        if path.is_dir():
            self._places = {file.name: (file, 0, file.stat().st_size) for file in path.iterdir() if file.is_file()}
        else:
            with path.open("rb") as file:
                self._places = {name: (path, *place) for name, place in tar_members(file).items()}
        if MANIFEST not in self._places:
            raise StateError(
                f"it has no {MANIFEST}. Use a tar from `keepstep checkpoints download`, or a folder whose name begins with step-"
            )
        self.manifest = parse_manifest(bytes(self._bytes(MANIFEST, 0, min(self._places[MANIFEST][2], LARGEST_MANIFEST))))
        self._checksums = {entry.name: entry.xxh3 for entry in self.manifest.files}
        self._extents: dict[str, dict[str, tuple[int, int]]] = {}  # of the files that are verified
        for entry in self.manifest.files:
            if entry.name not in self._places or self._places[entry.name][2] != entry.bytes:
                raise StateError(f"{entry.name} is missing, or does not have {entry.bytes} bytes. Download the checkpoint again")

    def trees(self) -> tuple[Any, list[Any]]:
        """Return (the tree that all ranks share, the own tree of each rank), with a StoredArray for each array."""
        manifest = self.manifest
        try:
            owns = [_tree(manifest.own[str(rank)], {}, rank_file(rank)) for rank in range(manifest.world_size)]
            return _tree(manifest.shared, manifest.where, ""), owns
        except (KeyError, TypeError, ValueError) as error:
            raise StateError(f"the description of the saved state is invalid: {type(error).__name__}: {error}") from error

    def read(self, array: StoredArray) -> memoryview:
        """Return the bytes of the whole array, in C order. They belong to the caller."""
        spec, pieces = array.spec, array.pieces
        if not spec.size:
            return memoryview(bytearray())
        if pieces[0][0] == whole(spec.shape):
            return self._bytes(*self._locate(pieces[0][1]))
        width = spec.size // math.prod(spec.shape)
        out = np.empty((*spec.shape, width), np.uint8)  # as bytes, because NumPy lacks types such as bfloat16
        for copy in plan_copies(whole(spec.shape), [box for box, _ in pieces]):
            box, piece = pieces[copy.piece]
            out[copy.target] = np.frombuffer(self._bytes(*self._locate(piece)), np.uint8).reshape(*box.shape, width)[copy.source]
        return out.reshape(-1).data

    def digest(self, piece: Piece) -> str:
        """Return a checksum of the piece's bytes."""
        return _digest(self._chunks(*self._locate(piece)))

    def _locate(self, piece: Piece) -> tuple[str, int, int]:
        """Verify the piece's file, once. Return (the file, the piece's offset, its size)."""
        name, spec = piece.file, piece.spec
        if name not in self._extents and name in self._checksums:
            size = self._places[name][2]
            if _digest(self._chunks(name, 0, size)) != self._checksums[name]:
                raise StateError(f"{name} does not match its checksum: its data was changed. Download it again, or use another step")
            self._extents[name] = extents(lambda start, length: self._bytes(name, start, length), size)
        start, end = self._extents.get(name, {}).get(spec.path, (0, -1))
        if end - start != spec.size:
            raise StateError(f"the saved array {spec.path} is missing, or does not have {spec.size} bytes")
        return name, start, spec.size

    def _chunks(self, name: str, start: int, size: int) -> Iterator[memoryview]:
        return (self._bytes(name, start + at, min(CHUNK, size - at)) for at in range(0, size, CHUNK))

    def _bytes(self, name: str, start: int, size: int) -> memoryview:
        path, offset, _ = self._places[name]
        data = np.empty(size, np.uint8).data
        with path.open("rb") as file:
            file.seek(offset + start)
            if file.readinto(data) != size:
                raise StateError(f"{name} ends early. Download the checkpoint again")
        return data


def _tree(saved: SavedTree, files: dict[str, str], other_file: str) -> Any:
    pieces = [Piece(files.get(spec.path, other_file), spec) for spec in specs_from_json(saved.leaves)]
    return unflatten(saved.skeleton, [StoredArray(piece.spec, [(whole(piece.spec.shape), piece)]) for piece in pieces])


def _digest(chunks: Iterator[memoryview]) -> str:
    digest = xxhash.xxh3_64()
    for chunk in chunks:
        digest.update(chunk)
    return digest.hexdigest()
