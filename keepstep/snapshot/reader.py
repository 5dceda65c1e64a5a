"""Opens the state that a rank restores.

It is in the slots of the rank's node, or in a folder of copies, such as a staged checkpoint. Its
arrays are SavedArrays, which are read later. A file is mapped only during a read, and never
written. Any mismatch with the saved description raises StateError.

After a resize, the state comes from another number of ranks, the "old" ranks.
"""

from __future__ import annotations

import contextlib
import json
import mmap
import os
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from keepstep.snapshot.layout import LARGE, specs_from_json
from keepstep.snapshot.remote_shards import (
    DESCRIPTION,
    SUMMARY,
    RemoteArraySource,
    RemoteCopies,
    describe_section,
    index_local_sections,
    list_copies,
    parse_description,
)
from keepstep.snapshot.resize_summary import OldRankSummary, summarize_rank
from keepstep.snapshot.slots import (
    PACKED_HEADER,
    SectionKind,
    SlotHeader,
    SlotSection,
    iter_headers,
    map_slot,
    parse_header,
    view_slot,
)
from keepstep.state.saved_arrays import ArrayRange, ArraySource, LazyList, SavedArray
from keepstep.state.tree import StateError, StateUnavailable, unflatten_tree
from keepstep.system.compat import call_after_fork

POPULATE_READ = 22  # for madvise, since Linux 5.14

_open_files: weakref.WeakSet[MappedFile] = weakref.WeakSet()


class MappedFile:
    """An open slot file from which saved arrays are read. The constructor raises OSError.

    ``places`` has the (start, size) in bytes of each array, by path. With None, the first read
    looks up those of the own part. The file must still have ``header`` after each read. It stays
    readable if it is removed or renamed.
    """

    def __init__(
        self, path: Path, places: Mapping[str, tuple[int, int]] | None, header: SlotHeader
    ) -> None:
        self._places = places
        self._name = path.name
        self._header = header
        self._fd = os.open(path, os.O_RDONLY)
        self.close = weakref.finalize(self, os.close, self._fd)
        # A fork, such as a loader's worker, closes these files so that it does not keep their
        # memory.
        _open_files.add(self)

    def mapped(self) -> mmap.mmap:
        """Map the file. The mapping ends with its last view. Raises OSError and ValueError."""
        # Private, and writable because torch warns otherwise.
        return mmap.mmap(self._fd, 0, access=mmap.ACCESS_COPY)

    def read(self, ranges: Sequence[ArrayRange]) -> Iterator[memoryview]:
        """Yield the bytes of each range.

        Raises StateUnavailable, even after the last range: only then do we check that the slot was
        not overwritten meanwhile.
        """
        with self._explaining_errors():
            memory = self.mapped()
            view = memoryview(memory)
            for offset, size in self._locate(ranges):
                if size >= LARGE:  # map all its pages at once, which saves page faults
                    page_offset = offset % mmap.PAGESIZE
                    with contextlib.suppress(OSError, ValueError):
                        memory.madvise(POPULATE_READ, offset - page_offset, size + page_offset)
                yield self._check_length(view[offset : offset + size], size)
        self._check_not_overwritten()

    def read_through(
        self, ranges: Sequence[ArrayRange], buffer: memoryview
    ) -> Iterator[memoryview]:
        with self._explaining_errors():
            for offset, size in self._locate(ranges):
                length = os.preadv(self._fd, [buffer[:size]], offset)
                yield self._check_length(buffer[:length], size)
        self._check_not_overwritten()

    @contextlib.contextmanager
    def _explaining_errors(self) -> Iterator[None]:
        try:
            yield
        except StateUnavailable:
            raise
        except (OSError, ValueError, StateError) as error:
            raise StateUnavailable(f"restore: cannot read {self._name}: {error}") from error

    def _locate(self, ranges: Sequence[ArrayRange]) -> Iterator[tuple[int, int]]:
        """Yield the offset in the file and the size of each range."""
        if self._places is None:
            self._places = self._locate_own_arrays(memoryview(self.mapped()))
        for path, start, size in ranges:
            # A missing array gets the size -1, so that every range of it fails the check.
            array_start, array_size = self._places.get(path, (0, -1))
            if start + size > array_size:
                raise StateUnavailable(
                    f"restore: {self._name} has no bytes {start} to {start + size} of {path}"
                )
            yield array_start + start, size

    def _check_length(self, data: memoryview, size: int) -> memoryview:
        if len(data) < size:
            raise StateUnavailable(f"restore: {self._name} was truncated while it was read")
        return data

    def _locate_own_arrays(self, view: memoryview) -> dict[str, tuple[int, int]]:
        """Return the (start, size) in the file of each array of the own part."""
        image, _ = self._header.own_sections()
        places = view_slot(self._header, view).own.places
        return {path: (image.start + start, size) for path, (start, size) in places.items()}

    def _check_not_overwritten(self) -> None:
        before = self._header
        now = parse_header(os.pread(self._fd, PACKED_HEADER, 0))
        # An agent may pin or unpin the slot at any time.
        if now is None or replace(now, pinned=before.pinned) != before:
            raise StateUnavailable(
                f"restore: snapshot of rank {before.rank} at step {before.step} was overwritten "
                "while it was read"
            )


def _close_all() -> None:
    """Close all files in a fork, which must not keep their memory.

    A loader's workers may start during a restore.
    """
    for file in list(_open_files):
        file.close()


call_after_fork(_close_all)


class OldRankTrees(LazyList):
    """The rank-local trees of the ``count`` ranks before a resize, read on demand.

    ``here`` has the slots on this node by old rank, and other nodes have the rest. ``progress`` is
    called after each tree. The constructor raises OSError, and the methods StateUnavailable.
    """

    def __init__(
        self,
        count: int,
        here: dict[int, tuple[Path, SlotHeader]],
        elsewhere: RemoteCopies,
        progress: Callable[[], None],
    ) -> None:
        self._count = count
        self._local_slots = here
        self._remote_copies = elsewhere
        self._progress = progress
        # An open file stays readable even if it is removed or renamed. With None, it looks up the
        # places of its arrays only at the first read.
        self._files = {
            rank: MappedFile(path, None, header) for rank, (path, header) in here.items()
        }
        self._trees: dict[int, Any] = {}

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, index: Any) -> Any:
        old_rank = range(self._count)[index]  # it resolves a negative index, or raises IndexError
        return self.trees([old_rank])[old_rank]

    def holder(self, old_rank: int) -> ArraySource:
        """Return where the arrays of an old rank can be read."""
        return self._files.get(old_rank) or RemoteArraySource(self._remote_copies, old_rank)

    def summaries(self) -> list[OldRankSummary]:
        """Return the summary of each old rank: a few checksums, and where its shards lie."""
        # A job on one node has all slots here, and no other node to ask. So compute the summaries
        # ourselves.
        if len(self._local_slots) == self._count:
            summaries = []
            for old_rank, tree in enumerate(self):
                summary, _ = summarize_rank(old_rank, tree)
                summaries.append(summary)
            return summaries
        # SUMMARY is a special array range, which asks for a rank's summary instead of an array.
        requests = [(old_rank, *SUMMARY) for old_rank in range(self._count)]
        answers = self._remote_copies.ask(requests)
        return [OldRankSummary(*json.loads(bytes(answer))) for answer in answers]

    def trees(self, ranks: Sequence[int]) -> dict[int, Any]:
        """Return the trees of these old ranks. It asks other nodes for theirs in one request."""
        unread = [rank for rank in ranks if rank not in self._trees]
        try:
            for rank in unread:
                if rank in self._local_slots:
                    self._add_tree(rank, self._describe_local(rank))
            remote = [rank for rank in unread if rank not in self._local_slots]
            if remote:
                # This special range asks for a rank's tree without the bytes of its arrays.
                requests = [(rank, *DESCRIPTION) for rank in remote]
                for rank, description in zip(
                    remote, self._remote_copies.ask(requests), strict=True
                ):
                    self._add_tree(rank, bytes(description))
        except StateUnavailable:
            raise
        except (StateError, OSError, ValueError) as error:
            raise StateUnavailable(
                f"restore: cannot read the state of an old rank: {error}"
            ) from error
        return {rank: self._trees[rank] for rank in ranks}

    def _describe_local(self, old_rank: int) -> bytes:
        _, header = self._local_slots[old_rank]
        return describe_section(view_slot(header, memoryview(self._files[old_rank].mapped())).own)

    def _add_tree(self, old_rank: int, description: bytes) -> None:
        self._trees[old_rank] = parse_description(description, self.holder(old_rank))
        self._progress()


@dataclass(frozen=True)
class RestoredState:
    """The saved state of one step, as a rank sees it.

    ``shared`` is equal on all ranks, ``own`` belongs to this rank. If another number of ranks saved
    the state, ``own`` is None and ``ranks`` has the own trees of all ranks.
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

    If the folder may mix copies from different numbers of ranks, ``saved_by`` is the number whose
    copies to use. After a resize, the result has the trees of all old ranks instead of ``own``.
    ``progress`` is called whenever one of those has been read.
    """
    copies = list_copies(shm, folder, saved_by)
    # Only complete copies have the shared part. The others hold just a rank's own part.
    complete_copies = [(path, header) for path, header in copies.items() if header.complete]
    if not complete_copies:
        raise StateError(f"{shm / folder} lacks the state that all ranks share")
    shared = _read_section_tree(complete_copies, SectionKind.SHARED)
    local_slots = index_local_sections(copies)
    _, first_header = complete_copies[0]
    step = first_header.step
    saved_by = first_header.world_size
    if saved_by == world_size:
        if rank not in local_slots:
            raise StateError(f"{shm / folder} lacks the state of rank {rank}")
        return RestoredState(step, shared, _read_section_tree([local_slots[rank]], SectionKind.OWN))
    old_ranks = OldRankTrees(saved_by, local_slots, RemoteCopies(shm, folder), progress)
    return RestoredState(step, shared, own=None, ranks=old_ranks)


def _read_section_tree(slots: Sequence[tuple[Path, SlotHeader]], section_kind: SectionKind) -> Any:
    """Return the tree of a part whose arrays are divided among ``slots``."""
    opened = [_open_section(path, header, section_kind) for path, header in slots]
    first_section, _ = opened[0]  # each of them describes the whole tree
    files: dict[str, tuple[MappedFile | None, int]] = {}  # with the array's size, by its path
    for section, mapped_file in opened:
        for array_path, (_, size) in section.places.items():
            files[array_path] = mapped_file, size
    leaves = []
    for spec in specs_from_json(first_section.tree.leaves):
        file, size = files.get(spec.path, (None, 0))
        if file is None:
            raise StateError(f"the saved array {spec.path} is missing")
        if size != spec.size:
            raise StateError(f"the saved array {spec.path} has {size} bytes instead of {spec.size}")
        leaves.append(SavedArray(spec, file))
    return unflatten_tree(first_section.tree.skeleton, leaves)


def _open_section(
    path: Path, header: SlotHeader, section_kind: SectionKind
) -> tuple[SlotSection, MappedFile]:
    """Return one part of a slot, and the open file from which its arrays are read later."""
    with map_slot(path, header) as data:
        section = view_slot(header, data).section(section_kind)
    arrays_in_file, _ = header.sections(section_kind)
    # The section gives each array's start within this part. MappedFile needs it within the file.
    places = {
        name: (arrays_in_file.start + start, size) for name, (start, size) in section.places.items()
    }
    return section, MappedFile(path, places, header)
