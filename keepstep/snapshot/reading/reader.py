"""Opens the state that a rank restores.

It is in the slots of the rank's node, or in a folder of copies, such as a staged checkpoint.
Its arrays are SavedArrays, which are read later. Any mismatch with the saved description raises
StateError.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keepstep.snapshot.formats.layout import specs_from_json
from keepstep.snapshot.formats.slots import (
    SectionKind,
    SlotHeader,
    SlotSection,
    iter_headers,
    map_slot,
    view_slot,
)
from keepstep.snapshot.reading.mapped_files import MappedFile
from keepstep.snapshot.reading.remote_shards import (
    DESCRIPTION,
    SUMMARY,
    RemoteArraySource,
    RemoteCopies,
    describe_section,
    index_local_sections,
    list_copies,
    parse_description,
)
from keepstep.snapshot.reading.resize_summary import OldRankSummary, summarize_rank
from keepstep.state.saved_arrays import ArraySource, LazyList, SavedArray
from keepstep.state.tree import StateError, StateUnavailable, unflatten_tree


class OldRankTrees(LazyList):
    """The own trees of the ``count`` ranks before a resize.

    Other nodes have those that are not ``here``. Raises OSError.

    ``progress`` is called after each description. Its methods raise StateUnavailable.
    """

    def __init__(
        self,
        count: int,
        here: dict[int, tuple[Path, SlotHeader]],
        elsewhere: RemoteCopies,
        progress: Callable[[], None],
    ) -> None:
        self._count = count
        self._here = here
        self._elsewhere = elsewhere
        self._progress = progress
        self._files = {old: MappedFile(path, None, header) for old, (path, header) in here.items()}
        self._trees: dict[int, Any] = {}

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, old: Any) -> Any:
        return self.trees([range(self._count)[old]])[old]

    def holder(self, old: int) -> ArraySource:
        return self._files.get(old) or RemoteArraySource(self._elsewhere, old)

    def summaries(self) -> list[OldRankSummary]:
        if len(self._here) == self._count:  # a job on one node has no relay
            return [summarize_rank(old, tree)[0] for old, tree in enumerate(self)]
        return [
            OldRankSummary(*json.loads(bytes(text)))
            for text in self._elsewhere.ask([(old, *SUMMARY) for old in range(self._count)])
        ]

    def trees(self, ranks: Sequence[int]) -> dict[int, Any]:
        new = [old for old in ranks if old not in self._trees]
        try:
            for old in new:
                if old in self._here:
                    self._add(old, self._describe_local(old))
            others = [old for old in new if old not in self._here]
            if others:
                requests = [(old, *DESCRIPTION) for old in others]
                for old, description in zip(others, self._elsewhere.ask(requests), strict=True):
                    self._add(old, bytes(description))
        except StateUnavailable:
            raise
        except (StateError, OSError, ValueError) as error:
            raise StateUnavailable(
                f"restore: cannot read the state of an old rank: {error}"
            ) from error
        return {old: self._trees[old] for old in ranks}

    def _describe_local(self, old: int) -> bytes:
        _, header = self._here[old]
        return describe_section(view_slot(header, memoryview(self._files[old].mapped())).own)

    def _add(self, old: int, description: bytes) -> None:
        self._trees[old] = parse_description(description, self.holder(old))
        self._progress()


@dataclass(frozen=True)
class RestoredState:
    """The saved state of one step, as a rank sees it.

    ``shared`` is equal on all ranks, ``own`` belongs to this rank.
    If another number of ranks saved the state, ``own`` is None and
    ``ranks`` has the own trees of all ranks.
    """

    step: int
    shared: Any
    own: Any
    ranks: OldRankTrees | None = None


def open_snapshot(shm: Path, rank: int, local_ranks: Sequence[int], step: int) -> RestoredState:
    """Open a rank's snapshot of ``step``. The ``local_ranks`` together hold the shared arrays.

    Raises StateError and OSError, but does not verify checksums.
    """
    slots = {
        owner: (path, header)
        for owner, _, path, header in iter_headers(shm, local_ranks)
        if header.complete and header.step == step
    }
    missing = [owner for owner in local_ranks if owner not in slots]
    if missing:
        raise StateError(f"{shm} has no complete snapshot of rank {missing[0]} at step {step}")
    return RestoredState(
        step,
        _read_section_tree(list(slots.values()), SectionKind.SHARED),
        _read_section_tree([slots[rank]], SectionKind.OWN),
    )


def open_copies(
    shm: Path,
    folder: str,
    rank: int,
    world_size: int,
    saved_by: int | None = None,
    progress: Callable[[], None] = lambda: None,
) -> RestoredState:
    """Open a folder of copies that the agent has verified. Raises StateError and OSError.

    ``saved_by``: the number of ranks that took them, if it may have others too. ``progress``: see
    OldRankTrees.
    """
    copies = list_copies(shm, folder, saved_by)
    wholes = [(path, header) for path, header in copies.items() if header.complete]
    if not wholes:
        raise StateError(f"{shm / folder} lacks the state that all ranks share")
    shared = _read_section_tree(wholes, SectionKind.SHARED)
    here = index_local_sections(copies)
    _, first_header = wholes[0]
    step = first_header.step
    saved_by = first_header.world_size
    if saved_by == world_size:
        if rank not in here:
            raise StateError(f"{shm / folder} lacks the state of rank {rank}")
        return RestoredState(step, shared, _read_section_tree([here[rank]], SectionKind.OWN))
    old_ranks = OldRankTrees(saved_by, here, RemoteCopies(shm, folder), progress)
    return RestoredState(step, shared, own=None, ranks=old_ranks)


def _read_section_tree(slots: Sequence[tuple[Path, SlotHeader]], part: SectionKind) -> Any:
    """Return the tree of a part whose arrays are divided among ``slots``."""
    opened = [_open_section(path, header, part) for path, header in slots]
    first = opened[0][0]
    files = {
        name: (file, size) for section, file in opened for name, (_, size) in section.places.items()
    }
    leaves = []
    for spec in specs_from_json(first.tree.leaves):
        file, size = files.get(spec.path, (None, 0))
        if file is None:
            raise StateError(f"the saved array {spec.path} is missing")
        if size != spec.size:
            raise StateError(f"the saved array {spec.path} has {size} bytes instead of {spec.size}")
        leaves.append(SavedArray(spec, file))
    return unflatten_tree(first.tree.skeleton, leaves)


def _open_section(
    path: Path, header: SlotHeader, part: SectionKind
) -> tuple[SlotSection, MappedFile]:
    with map_slot(path, header) as data:
        section = view_slot(header, data).part(part)
    base = header.sections(part)[0].start
    places = {name: (base + start, size) for name, (start, size) in section.places.items()}
    return section, MappedFile(path, places, header)
