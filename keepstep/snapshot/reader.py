"""Reads the state that a rank restores, from snapshot slots of its node or from a checkpoint staged in shared memory.

Restored arrays are copies, never views of the files. Any mismatch with the saved description raises StateError.
"""

from __future__ import annotations

import mmap
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

from keepstep.snapshot.contents import Contents
from keepstep.snapshot.format import MANIFEST, FileEntry, SavedTree, parse_manifest
from keepstep.snapshot.layout import specs_from_json
from keepstep.snapshot.slots import Part, copy_path, map_slot, open_slot, read_header, view_of
from keepstep.snapshot.tree import LeafSpec, StateError, materialize, numpy_type, unflatten


@dataclass(frozen=True)
class Restored:
    """``shared`` is equal on all ranks, ``own`` belongs to this rank. If another number of ranks saved the state, ``own`` is None and
    ``ranks`` has the own trees of all ranks, as views of the files."""

    step: int
    shared: Any
    own: Any
    ranks: tuple[Any, ...] = ()


def read_snapshot(shm: Path, rank: int, local_ranks: Sequence[int], step: int) -> Restored:
    """Read a snapshot. The ``local_ranks`` together hold the shared arrays. Raises StateError, but does not verify checksums."""
    with ExitStack() as stack:
        slots = {r: stack.enter_context(open_slot(shm, r, step)) for r in local_ranks}
        arrays: dict[str, memoryview] = {}
        for slot in slots.values():
            arrays.update(slot.shared.arrays)
        mine = slots[rank]
        shared = _assemble(mine.shared.tree, arrays)
        own = _assemble(mine.own.tree, mine.own.arrays)
    return Restored(step, shared, own)


def read_gathered(shm: Path, step: int, world_size: int) -> Restored:
    """Read the snapshots of ``world_size`` ranks, which the agent has copied to this node and verified. Raises StateError and OSError."""
    owns, wholes = [], []
    for rank in range(world_size):
        path = copy_path(shm, rank, step)
        header = read_header(path)
        if header is None:
            raise StateError(f"there is no copy of rank {rank} at step {step} in {shm}")
        with map_slot(path, header, mmap.ACCESS_COPY) as data:
            slot = view_of(header, data)
        owns.append(_assemble(slot.own.tree, slot.own.arrays, _view))
        wholes += [slot.shared] if header.complete else []
    if not wholes:
        raise StateError(f"the copies of step {step} in {shm} lack the state that all ranks share")
    arrays = {name: array for whole in wholes for name, array in whole.arrays.items()}
    return Restored(step, _assemble(wholes[0].tree, arrays), None, tuple(owns))


def read_staged(folder: Path, rank: int, world_size: int) -> Restored:
    """Read a checkpoint that was copied to this node and verified. Raises StateError and OSError."""
    manifest = parse_manifest((folder / MANIFEST).read_bytes())

    def open_at(file: FileEntry, start: int) -> BinaryIO:
        opened = (folder / file.name).open("rb")
        opened.seek(start)
        return opened

    contents = Contents(manifest, open_at)
    shared = _staged(folder, contents, 0, Part.SHARED, materialize)
    if manifest.world_size != world_size:
        owns = tuple(_staged(folder, contents, r, Part.OWN, _view) for r in range(manifest.world_size))
        return Restored(manifest.step, shared, None, owns)
    return Restored(manifest.step, shared, _staged(folder, contents, rank, Part.OWN, materialize))


def _staged(folder: Path, contents: Contents, rank: int, part: Part, make: Callable[[LeafSpec, memoryview], Any]) -> Any:
    files = {file.name: _mapped(folder / file.name) for file in contents.files(rank, part)}
    arrays = {path: files[at.file][at.start : at.start + at.size] for path, at in contents.extents(rank, part).items()}
    return _assemble(contents.tree(rank, part), arrays, make)


def _mapped(file: Path) -> memoryview:
    with open(file, "rb") as opened:
        # Copy on write, so that arrays can be writable views without changing the file.
        return memoryview(mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_COPY))


def _view(spec: LeafSpec, data: memoryview) -> Any:
    """Like materialize, but without a copy. This works because arrays are aligned in our files."""
    if not spec.size or spec.kind == "scalar":
        return materialize(spec, data)
    if spec.kind == "torch":
        import torch

        return torch.frombuffer(data, dtype=getattr(torch, spec.dtype)).view(spec.shape)
    import numpy as np

    return np.frombuffer(data, dtype=numpy_type(spec.dtype)).reshape(spec.shape)


def _assemble(tree: SavedTree, arrays: Mapping[str, memoryview], make: Callable[[LeafSpec, memoryview], Any] = materialize) -> Any:
    leaves = []
    for spec in specs_from_json(tree.leaves):
        data = arrays.get(spec.path)
        if data is None or len(data) != spec.size:
            found = "is missing" if data is None else f"has {len(data)} bytes instead of {spec.size}"
            raise StateError(f"the saved array {spec.path} {found}")
        leaves.append(make(spec, data))
    return unflatten(tree.skeleton, leaves)
