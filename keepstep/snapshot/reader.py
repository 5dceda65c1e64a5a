"""Opens the state that a rank restores: the slots of its node, or a folder of copies, such as a staged checkpoint.

Its arrays are SavedArrays, which are read later. Any mismatch with the saved description raises StateError.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keepstep.snapshot.layout import specs_from_json
from keepstep.snapshot.mapped import MappedFile
from keepstep.snapshot.pieces import DESCRIPTION, Elsewhere, OldRank, copies_in, digests, own_parts
from keepstep.snapshot.saved_arrays import SavedArray
from keepstep.snapshot.slots import Header, Part, SlotPart, headers, map_slot, view_of
from keepstep.snapshot.tree import StateError, unflatten


@dataclass(frozen=True)
class Restored:
    """``shared`` is equal on all ranks, ``own`` belongs to this rank. If another number of ranks saved the state, ``own`` is None and
    ``ranks`` has the own trees of all ranks."""

    step: int
    shared: Any
    own: Any
    ranks: tuple[Any, ...] = ()


def open_snapshot(shm: Path, rank: int, local_ranks: Sequence[int], step: int) -> Restored:
    """The ``local_ranks`` together hold the shared arrays. Raises StateError and OSError, but does not verify checksums."""
    slots = {r: (path, header) for r, _, path, header in headers(shm, local_ranks) if header.complete and header.step == step}
    if missing := [r for r in local_ranks if r not in slots]:
        raise StateError(f"{shm} has no complete snapshot of rank {missing[0]} at step {step}")
    return Restored(step, _part(list(slots.values()), Part.SHARED), _part([slots[rank]], Part.OWN))


def open_copies(
    shm: Path, folder: str, rank: int, world_size: int, saved_by: int | None = None, progress: Callable[[], None] = lambda: None
) -> Restored:
    """Open a folder of copies that the agent has verified. Raises StateError and OSError.

    ``saved_by``: the number of ranks that took them, if it may have others too. Other nodes have the old ranks that it lacks.
    ``progress`` is called after each of those, because thousands take minutes."""
    copies = copies_in(shm, folder, saved_by)
    if not (wholes := [(path, header) for path, header in copies.items() if header.complete]):
        raise StateError(f"{shm / folder} lacks the state that all ranks share")
    shared, here, step, saved_by = _part(wholes, Part.SHARED), own_parts(copies), wholes[0][1].step, wholes[0][1].world_size
    if saved_by == world_size:
        if rank not in here:
            raise StateError(f"{shm / folder} lacks the state of rank {rank}")
        return Restored(step, shared, _part([here[rank]], Part.OWN))
    owns = {old: _part([copy], Part.OWN, compared=True) for old, copy in here.items()}
    first = rank * saved_by // world_size  # or all ranks would ask the same node at once
    if others := [old for old in (*range(first, saved_by), *range(first)) if old not in owns]:
        elsewhere = Elsewhere(shm, folder)
        for old, description in zip(others, elsewhere.ask([(old, *DESCRIPTION) for old in others]), strict=True):
            (skeleton, rows, known), holder = json.loads(bytes(description)), OldRank(elsewhere, old)
            owns[old] = unflatten(skeleton, [SavedArray(spec, holder, known.get(spec.path)) for spec in specs_from_json(rows)])
            progress()
    return Restored(step, shared, None, tuple(owns[old] for old in range(saved_by)))


def _part(slots: Sequence[tuple[Path, Header]], part: Part, compared: bool = False) -> Any:
    """Return the tree of a part whose arrays are divided among ``slots``. ``compared``: give its arrays digests."""
    opened = [_opened(path, header, part) for path, header in slots]
    first, files = opened[0][0], {name: file for _, file in opened for name in file.places}
    known: Mapping[str, int] = digests(first) if compared else {}
    leaves = []
    for spec in specs_from_json(first.tree.leaves):
        if (file := files.get(spec.path)) is None or file.places[spec.path][1] != spec.size:
            found = "is missing" if file is None else f"has {file.places[spec.path][1]} bytes instead of {spec.size}"
            raise StateError(f"the saved array {spec.path} {found}")
        leaves.append(SavedArray(spec, file, known.get(spec.path)))
    return unflatten(first.tree.skeleton, leaves)


def _opened(path: Path, header: Header, part: Part) -> tuple[SlotPart, MappedFile]:
    with map_slot(path, header) as data:
        found, base = view_of(header, data).part(part), header.sections(part)[0].start
    return found, MappedFile(path, {name: (base + start, size) for name, (start, size) in found.places.items()}, header)
