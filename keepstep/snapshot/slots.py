"""A rank's snapshot slots in shared memory: their format, and how agents read them.

A slot is a file ``snap-<rank>-<slot>``:

    [4096-byte header][shared arrays][own arrays][shared description][own description]

Arrays are a safetensors image. A description has the checksums of the image's blocks, then JSON,
and the header has the description's checksum. The shared part is this rank's portion of the state
that is equal on all ranks. A replica from another node can replace it alone.

- The writer sets WRITING first and COMPLETE last. Readers use only complete slots, so a writer
  killed in between does no harm.
- Only the rank writes a slot, except that an agent may change ``pinned`` and set ``state`` to
  INVALID. It also completes and repairs slots, before the rank has restored.
"""

from __future__ import annotations

import contextlib
import json
import mmap
import os
import struct
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any

from keepstep.protocol.node_files import ALL_SLOTS, NodeFiles, open_job_file
from keepstep.snapshot.checkpoint_format import SavedTree
from keepstep.snapshot.layout import BLOCK, checksums_size, matches_checksums, read_extents
from keepstep.state.tree import StateError, fill_skeleton
from keepstep.system.compat import StrEnum
from keepstep.system.xxh3 import Xxh3

MAGIC = b"KEEPSNAP"
VERSION = 4
HEADER = 4096

# OWN_ONLY: a finished copy without the shared part.
EMPTY, WRITING, COMPLETE, INVALID, OWN_ONLY = range(5)

# magic, version, the fields of SlotHeader, xxh3 of the header
_HEADER = struct.Struct("<8sIIIIIQQQQQQQQQ?Q")
PACKED_HEADER = _HEADER.size
AT_STATE = 12
AT_PINNED = 16
_WORD = struct.Struct("<I")
_CHECKSUM = struct.Struct("<Q")
_AT_CHECKSUM = _HEADER.size - _CHECKSUM.size


class SectionKind(StrEnum):
    SHARED = "shared"
    OWN = "own"


@dataclass(frozen=True)
class StoredSnapshot:
    """A complete snapshot of one rank.

    Another node's replica can replace an invalid shared part. Unverified parts count as valid.
    """

    rank: int
    step: int
    generation: int
    slot: int
    pinned: bool
    shared_valid: bool
    own_valid: bool
    problem: str | None = None
    verified: bool = True

    @property
    def valid(self) -> bool:
        return self.shared_valid and self.own_valid


@dataclass(frozen=True, slots=True)
class SlotHeader:
    """Says which snapshot a slot holds, and where its parts lie.

    ``*_arrays`` and ``*_text`` are the sizes in bytes of the safetensors images and descriptions.

    ``sequence`` grows with each snapshot of the rank, across generations. ``valid`` means that the
    header matches its checksum, which covers everything except ``state`` and ``pinned``. ``large``:
    the snapshot is safe only after a round of the agents, because it was copied in the background
    or its job has several nodes.
    """

    state: int
    pinned: bool
    rank: int
    world_size: int
    step: int
    generation: int
    sequence: int
    shared_arrays: int
    own_arrays: int
    shared_text: int
    own_text: int
    shared_xxh3: int
    own_xxh3: int
    large: bool = False
    valid: bool = True

    @property
    def complete(self) -> bool:
        return self.state == COMPLETE and self.valid

    @property
    def end(self) -> int:
        """The number of bytes in use."""
        return HEADER + self.shared_arrays + self.own_arrays + self.shared_text + self.own_text

    @property
    def own_bytes(self) -> int:
        return self.own_arrays + self.own_text

    def shared_sections(self) -> tuple[slice, slice]:
        """Return the positions of the shared part's arrays and description in the file."""
        text_start = HEADER + self.shared_arrays + self.own_arrays
        return slice(HEADER, HEADER + self.shared_arrays), slice(
            text_start, text_start + self.shared_text
        )

    def own_sections(self) -> tuple[slice, slice]:
        """Return the positions of the own part's arrays and description in the file."""
        start = HEADER + self.shared_arrays
        return slice(start, start + self.own_arrays), slice(self.end - self.own_text, self.end)

    def sections(self, section_kind: SectionKind) -> tuple[slice, slice]:
        """Return the positions of a part's arrays and description in the file."""
        return self.shared_sections() if section_kind is SectionKind.SHARED else self.own_sections()

    def checksum(self, section_kind: SectionKind) -> int:
        return self.shared_xxh3 if section_kind is SectionKind.SHARED else self.own_xxh3

    def pack(self) -> bytes:
        fields = (self.rank, self.world_size, self.step, self.generation, self.sequence)
        sizes = (self.shared_arrays, self.own_arrays, self.shared_text, self.own_text)
        packed = _HEADER.pack(
            MAGIC,
            VERSION,
            self.state,
            self.pinned,
            *fields,
            *sizes,
            self.shared_xxh3,
            self.own_xxh3,
            self.large,
            0,  # the place of the checksum
        )
        return packed[:_AT_CHECKSUM] + _CHECKSUM.pack(_header_checksum(packed))


NOTHING = SlotHeader(EMPTY, False, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0)


@dataclass(frozen=True)
class SlotSection:
    """One part of a slot, parsed on first access.

    ``image`` has its arrays as a safetensors file, and ``text`` is its description. The properties
    raise StateError if the bytes are invalid.
    """

    name: str
    image: memoryview
    text: memoryview
    # The offsets of the blocks that ``is_range_valid`` has already checked.
    _verified_blocks: set[int] = field(default_factory=set, init=False, repr=False, compare=False)

    @property
    def sums(self) -> memoryview:
        """The checksums of the image's blocks."""
        return self.text[: checksums_size(len(self.image))]

    def matches_checksum(self, checksum: int) -> bool:
        """Verify every byte. ``checksum``: that of the description, from the header."""
        if Xxh3(self.text).intdigest() != checksum:
            return False
        return matches_checksums(self.image, self.sums)

    def is_range_valid(self, start: int, size: int) -> bool:
        """Verify the blocks that a range of the image touches, each only once.

        The caller must have verified the description, which has their checksums.
        """
        for block_start in range(start - start % BLOCK, min(start + size, len(self.image)), BLOCK):
            if block_start in self._verified_blocks:
                continue
            if not matches_checksums(
                self.image[block_start : block_start + BLOCK], self.sums, block_start
            ):
                return False
            self._verified_blocks.add(block_start)
        return True

    @cached_property
    def _description(self) -> Any:
        try:
            return json.loads(bytes(self.text[len(self.sums) :]))
        except ValueError as error:
            raise StateError(f"{self.name}: cannot read its description: {error}") from error

    @cached_property
    def tree(self) -> SavedTree:
        try:
            described = self._description
            return SavedTree(
                fill_skeleton(described["skeleton"], described["scalars"]), described["leaves"]
            )
        except (ValueError, KeyError, IndexError, TypeError, AttributeError) as error:
            raise StateError(f"{self.name}: cannot read its description: {error}") from error

    @cached_property
    def arrays(self) -> dict[str, memoryview]:
        """The arrays by path, tied ones included."""
        return {
            path: self.image[start : start + size] for path, (start, size) in self.places.items()
        }

    @cached_property
    def places(self) -> dict[str, tuple[int, int]]:
        """The (start, size) in bytes of each array in the image, by path.

        A tied array is the same tensor as an earlier one. It is not stored again, so it gets the
        place of that original.
        """
        extents = read_extents(lambda at, size: self.image[at : at + size], len(self.image))
        stored = {path: (start, end - start) for path, (start, end) in extents.items()}
        return stored | {
            path: stored[original] for path, original in self.tied.items() if original in stored
        }

    @property
    def tied(self) -> dict[str, str]:
        """For each array that is the same tensor as an earlier one, the path of that one.

        Only the earlier one is in the image.
        """
        return dict(self._description.get("tied", {}))

    @property
    def frozen(self) -> frozenset[str]:
        """The paths of arrays that will probably never change; only checksums prove that.

        The own part lists those of both parts.
        """
        return frozenset(self._description.get("frozen", ()))


@dataclass(frozen=True)
class SlotView:
    """Both parts of a mapped slot."""

    shared: SlotSection
    own: SlotSection

    def section(self, section_kind: SectionKind) -> SlotSection:
        return self.shared if section_kind is SectionKind.SHARED else self.own


@lru_cache(maxsize=256)  # building a path takes longer than reading a header
def slot_path(shm: Path, rank: int, slot: int) -> Path:
    return NodeFiles(shm).snapshot(rank, slot)


def copy_path(shm: Path, rank: int, step: int) -> Path:
    """Return where a node keeps its copy of a snapshot."""
    return slot_path(NodeFiles(shm).copies(step), rank, 0)


def view_slot(header: SlotHeader, data: memoryview) -> SlotView:
    name = f"snapshot of rank {header.rank} at step {header.step}"
    shared_image, shared_text = header.shared_sections()
    own_image, own_text = header.own_sections()
    return SlotView(
        shared=SlotSection(name, data[shared_image], data[shared_text]),
        own=SlotSection(name, data[own_image], data[own_text]),
    )


def read_header(path: Path) -> SlotHeader | None:
    """Return a slot's header, or None if the slot does not exist or has another format."""
    try:
        fd = open_job_file(path)
    except FileNotFoundError:
        return None
    try:
        return _parse_known_header(os.pread(fd, _HEADER.size, 0))
    finally:
        os.close(fd)


def parse_header(data: bytes) -> SlotHeader | None:
    """Return the header at the start of ``data``; None if it is too short or of another format.

    A header with a wrong checksum is returned too, with ``valid`` set to False.
    """
    if len(data) < _HEADER.size:
        return None
    magic, version, state, pinned, *fields = _HEADER.unpack_from(data)
    if magic != MAGIC or version != VERSION:
        return None
    # The stored checksum becomes the last field, ``valid``.
    fields[-1] = fields[-1] == _header_checksum(data[: _HEADER.size])
    return SlotHeader(state, bool(pinned), *fields)


# Agents read the same bytes again and again.
_parse_known_header = lru_cache(maxsize=64)(parse_header)


def list_snapshots(
    shm: Path, ranks: Sequence[int], verify: bool | Callable[[SlotHeader], bool]
) -> list[StoredSnapshot]:
    """Return the complete snapshots of ``ranks``.

    ``verify`` says whether to check every byte of a snapshot. It may be a function of the header.
    """
    snapshots = []
    for rank, slot, path, header in iter_headers(shm, ranks):
        if header.state != COMPLETE:
            continue
        # Always verify a slot whose header is damaged: that reports the problem without reading any
        # data.
        verified = not header.valid or (verify(header) if callable(verify) else verify)
        # Parts that we do not verify count as valid.
        shared_problem, own_problem = _verify_sections(path, header) if verified else (None, None)
        # Both parts may have the same problem.
        problems = dict.fromkeys(problem for problem in (shared_problem, own_problem) if problem)
        snapshot = StoredSnapshot(
            rank,
            header.step,
            header.generation,
            slot,
            header.pinned,
            shared_valid=shared_problem is None,
            own_valid=own_problem is None,
            problem="; ".join(problems) or None,
            verified=verified,
        )
        snapshots.append(snapshot)
    return snapshots


def discard_newer(shm: Path, ranks: Sequence[int], step: int) -> None:
    """Invalidate all snapshots newer than ``step``.

    Call it while no rank runs, before a generation restores ``step``.
    """
    for _, _, path, header in iter_headers(shm, ranks):
        if header.step > step or header.state == WRITING or not header.valid:
            _write_word(path, AT_STATE, INVALID)
            _write_word(path, AT_PINNED, 0)


def invalidate_snapshot(shm: Path, rank: int, step: int) -> bool:
    """Mark a damaged snapshot, so that it is never used. Return False if it no longer exists."""
    paths = [
        path
        for _, _, path, header in iter_headers(shm, [rank])
        if header.complete and header.step == step
    ]
    for path in paths:
        _write_word(path, AT_STATE, INVALID)
        # The rank never overwrites a pinned slot, so unpin this one.
        _write_word(path, AT_PINNED, 0)
    return bool(paths)


def unpin_snapshots(shm: Path, ranks: Sequence[int], step: int) -> None:
    """Allow ranks to overwrite the snapshots of ``step``."""
    for _, _, path, header in iter_headers(shm, ranks):
        if header.pinned and header.step == step:
            _write_word(path, AT_PINNED, 0)


def pinned_steps(shm: Path, ranks: Sequence[int]) -> dict[int, int | None]:
    """Return the oldest pinned step of each rank, or None. It takes a few microseconds per rank.

    A pinned snapshot is one that its rank must not overwrite.
    """
    steps: dict[int, int | None] = dict.fromkeys(ranks)
    for rank, _, _, header in iter_headers(shm, ranks):
        if header.complete and header.pinned:
            oldest = steps[rank]
            steps[rank] = header.step if oldest is None else min(oldest, header.step)
    return steps


@contextlib.contextmanager
def open_slot(shm: Path, rank: int, step: int) -> Iterator[SlotView]:
    """Open the complete snapshot of ``step``.

    Raises StateError if it does not exist, or was overwritten while being read.
    """
    for _, _, path, header in iter_headers(shm, [rank]):
        if header.complete and header.step == step:
            with map_slot(path, header) as data:
                yield view_slot(header, data)
            # No lock keeps the rank from reusing the slot, so check afterward that it has not.
            now = read_header(path)
            if now is None or (now.sequence, now.state) != (header.sequence, COMPLETE):
                raise StateError(
                    f"snapshot of rank {rank} at step {step} was overwritten while it was read. "
                    "Restart from an older state"
                )
            return
    raise StateError(f"{shm} has no complete snapshot of rank {rank} at step {step}")


def read_frozen_paths(shm: Path, rank: int, step: int) -> frozenset[str]:
    """Return the paths that a snapshot lists as frozen. Empty if it cannot be read."""
    with contextlib.suppress(StateError, OSError), open_slot(shm, rank, step) as slot:
        return slot.own.frozen
    return frozenset()


def iter_headers(shm: Path, ranks: Sequence[int]) -> Iterator[tuple[int, int, Path, SlotHeader]]:
    """Yield (rank, slot, file, header). A file that belongs to another rank is not valid."""
    for rank in ranks:
        for slot in ALL_SLOTS:
            path = slot_path(shm, rank, slot)
            header = read_header(path)
            if header is None:
                continue
            if header.rank != rank:
                header = replace(header, valid=False)
            yield rank, slot, path, header


def _verify_sections(path: Path, header: SlotHeader) -> tuple[str | None, str | None]:
    """Verify checksums.

    Return the problems of (the shared part, the own part), or None for each.
    """
    if not header.valid:
        problem = f"{path.name}: the header has a wrong checksum or rank, so the file was changed"
        return problem, problem
    problems: dict[SectionKind, str] = {}
    try:
        with map_slot(path, header) as data:
            for section_kind in SectionKind:
                if (
                    not view_slot(header, data)
                    .section(section_kind)
                    .matches_checksum(header.checksum(section_kind))
                ):
                    problems[section_kind] = (
                        f"{path.name}: wrong checksum in the {section_kind} part "
                        f"of step {header.step}, "
                        "so its bytes were changed"
                    )
    except StateError as error:
        return str(error), str(error)
    return problems.get(SectionKind.SHARED), problems.get(SectionKind.OWN)


def _header_checksum(packed: bytes) -> int:
    """Return the checksum of the header fields that only the writer sets."""
    return Xxh3(packed[:AT_STATE] + packed[AT_PINNED + _WORD.size : _AT_CHECKSUM]).intdigest()


@contextlib.contextmanager
def map_slot(path: Path, header: SlotHeader) -> Iterator[memoryview]:
    """Map the bytes that ``header`` says are in use. Raises StateError if the file is shorter."""
    with open(path, "rb", opener=open_job_file) as file:
        size = os.fstat(file.fileno()).st_size
        if size < header.end:
            raise StateError(
                f"{path.name}: the file was truncated to {size} bytes; its header says {header.end}"
            )
        # Closed automatically with its last view.
        yield memoryview(mmap.mmap(file.fileno(), header.end, access=mmap.ACCESS_READ))


def _write_word(path: Path, at: int, value: int) -> None:
    fd = open_job_file(path, os.O_WRONLY)
    try:
        os.pwrite(fd, _WORD.pack(value), at)
    finally:
        os.close(fd)
