"""Checkpoints of format 1, which release 0.1 wrote.

The manifest has all trees. The files have no index, and only a part with arrays has a file.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from keepstep.snapshot.checkpoint_format import (
    CheckpointFileIndex,
    CheckpointManifest,
    FileEntry,
    RunningChecksums,
    SavedTree,
    allows_elastic,
    checksum_error,
)
from keepstep.snapshot.checkpoints.contents import CheckpointContents, FileExtent, read_exactly
from keepstep.snapshot.layout import BLOCK, read_extents
from keepstep.snapshot.slots import SectionKind
from keepstep.system.xxh3 import Xxh3


@dataclass(frozen=True)
class Format1Manifest(CheckpointManifest):
    """``trees`` has the shared tree under "shared", and each rank's under its number."""

    trees: dict[str, SavedTree] = field(default_factory=dict)


def build_manifest(
    shared: Any, own: dict[str, Any], where: object, **fields: Any
) -> Format1Manifest:
    """Build a manifest from its JSON fields. ``where`` only repeats the files' headers."""
    own_trees = {rank: SavedTree(**tree) for rank, tree in own.items()}
    return Format1Manifest(
        **fields,
        elastic=allows_elastic(own_trees.values()),
        trees=own_trees | {"shared": SavedTree(**shared)},
    )


class Format1Contents(CheckpointContents):
    """Reads and verifies a whole file at its first use, to build the index that it lacks."""

    manifest: Format1Manifest

    def _find_tree(self, rank: int, section_kind: SectionKind) -> SavedTree | None:
        key = "shared" if section_kind is SectionKind.SHARED else str(rank)
        return self.manifest.trees.get(key)

    def files(self, rank: int, section_kind: SectionKind) -> list[FileEntry]:
        return super().files(rank, section_kind) if self.tree(rank, section_kind).leaves else []

    def _read_index(self, file: FileEntry) -> CheckpointFileIndex:
        digest = Xxh3()
        checksums = RunningChecksums()
        with self._open_at(file, 0) as opened:
            # In a tar, other data follows the file.
            for start in range(0, file.bytes, BLOCK):
                block = read_exactly(opened, min(BLOCK, file.bytes - start), file.name)
                digest.update(block)
                checksums.add(block)
        if digest.hexdigest() != file.xxh3:
            raise checksum_error(file.name)
        sums = checksums.sums()

        def read(start: int, size: int) -> memoryview:
            chunks = self._read_verified(FileExtent(file.name, start, size), sums)
            return memoryview(b"".join(chunks))

        extents = read_extents(read, file.bytes)
        return CheckpointFileIndex(
            sums, {path: (start, end - start) for path, (start, end) in extents.items()}
        )
