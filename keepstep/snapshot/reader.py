"""Opens the state that a rank restores, from snapshot slots of its node or from a checkpoint staged in shared memory.

Its arrays are SavedArrays, which are read later. Any mismatch with the saved description raises StateError.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, BinaryIO

from keepstep.snapshot.contents import Contents
from keepstep.snapshot.format import MANIFEST, FileEntry, SavedTree, parse_manifest
from keepstep.snapshot.layout import extents, specs_from_json
from keepstep.snapshot.mapped import MappedFile
from keepstep.snapshot.saved_arrays import SavedArray, loaded
from keepstep.snapshot.slots import Header, Part, SlotPart, copy_path, headers, map_slot, read_header, view_of
from keepstep.snapshot.tree import StateError, unflatten


@dataclass(frozen=True)
class Restored:
    """``shared`` is equal on all ranks, ``own`` belongs to this rank. If another number of ranks saved the state, ``own`` is None and
    ``ranks`` has the own trees of all ranks."""

    step: int
    shared: Any
    own: Any
    ranks: tuple[Any, ...] = ()

    def loaded(self) -> Restored:
        """Return it with a copy of every array. Raises StateUnavailable."""
        return replace(self, shared=loaded(self.shared), own=loaded(self.own), ranks=loaded(self.ranks))


def read_snapshot(shm: Path, rank: int, local_ranks: Sequence[int], step: int) -> Restored:
    return open_snapshot(shm, rank, local_ranks, step).loaded()


def read_staged(folder: Path, rank: int, world_size: int) -> Restored:
    return open_staged(folder, rank, world_size).loaded()


def open_snapshot(shm: Path, rank: int, local_ranks: Sequence[int], step: int) -> Restored:
    """The ``local_ranks`` together hold the shared arrays. Raises StateError and OSError, but does not verify checksums."""
    slots = {r: (path, header) for r, _, path, header in headers(shm, local_ranks) if header.complete and header.step == step}
    if missing := [r for r in local_ranks if r not in slots]:
        raise StateError(f"there is no complete snapshot of rank {missing[0]} at step {step} in {shm}")
    return Restored(step, _part(list(slots.values()), Part.SHARED), _part([slots[rank]], Part.OWN))


def open_gathered(shm: Path, step: int, world_size: int) -> Restored:
    """Open the snapshots of ``world_size`` ranks, which the agent has copied to this node and verified. Raises StateError and OSError."""
    copies = []
    for rank in range(world_size):
        path = copy_path(shm, rank, step)
        if (header := read_header(path)) is None:
            raise StateError(f"there is no copy of rank {rank} at step {step} in {shm}")
        copies.append((path, header))
    if not (wholes := [(path, header) for path, header in copies if header.complete]):
        raise StateError(f"the copies of step {step} in {shm} lack the state that all ranks share")
    return Restored(step, _part(wholes, Part.SHARED), None, tuple(_part([copy], Part.OWN) for copy in copies))


def _part(slots: Sequence[tuple[Path, Header]], part: Part) -> Any:
    """Return the tree of a part whose arrays are divided among ``slots``."""
    opened = [_opened(path, header, part) for path, header in slots]
    return _tree(opened[0][0].tree, {name: file for _, file in opened for name in file.places})


def _opened(path: Path, header: Header, part: Part) -> tuple[SlotPart, MappedFile]:
    with map_slot(path, header) as data:
        found, base = view_of(header, data).part(part), header.sections(part)[0].start
    stored = extents(lambda at, size: found.image[at : at + size], len(found.image))
    places = {name: (base + start, end - start) for name, (start, end) in stored.items()}
    return found, MappedFile(path, places | {name: places[first] for name, first in found.tied.items() if first in places}, header)


def open_staged(folder: Path, rank: int, world_size: int) -> Restored:
    """Open a checkpoint that was copied to this node and verified. Raises StateError and OSError."""
    manifest = parse_manifest((folder / MANIFEST).read_bytes())

    def open_at(file: FileEntry, start: int) -> BinaryIO:
        opened = (folder / file.name).open("rb")
        opened.seek(start)
        return opened

    contents = Contents(manifest, open_at)
    shared = _staged(folder, contents, 0, Part.SHARED)
    if manifest.world_size != world_size:
        return Restored(manifest.step, shared, None, tuple(_staged(folder, contents, r, Part.OWN) for r in range(manifest.world_size)))
    return Restored(manifest.step, shared, _staged(folder, contents, rank, Part.OWN))


def _staged(folder: Path, contents: Contents, rank: int, part: Part) -> Any:
    found = contents.extents(rank, part)
    places = {path: (at.start, at.size) for path, at in found.items()}
    files = {file.name: MappedFile(folder / file.name, places) for file in contents.files(rank, part)}
    return _tree(contents.tree(rank, part), {path: files[at.file] for path, at in found.items()})


def _tree(tree: SavedTree, files: Mapping[str, MappedFile]) -> Any:
    leaves = []
    for spec in specs_from_json(tree.leaves):
        if (file := files.get(spec.path)) is None or file.places[spec.path][1] != spec.size:
            found = "is missing" if file is None else f"has {file.places[spec.path][1]} bytes instead of {spec.size}"
            raise StateError(f"the saved array {spec.path} {found}")
        leaves.append(SavedArray(spec, file))
    return unflatten(tree.skeleton, leaves)
