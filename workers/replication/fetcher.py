"""Complete a slot or a copy: verify what the file has, and take the rest from sources.

It blocks, so give each rank a thread.

- A block passes through one buffer that stays in the cache. It reaches the file only if it matches
  its checksum.
- A new file becomes usable only after its last byte. A repair writes only damaged bytes, so other
  nodes may read the file meanwhile.

We write to the file instead of mapping it, which saves page faults and zeroed pages.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path
from typing import TypeVar

import xxhash

from keepstep.snapshot.formats.blocks import BLOCK, SUM, matches_checksums
from keepstep.snapshot.formats.slots import (
    COMPLETE,
    NOTHING,
    OWN_ONLY,
    WRITING,
    SectionKind,
    SlotHeader,
    copy_path,
    iter_headers,
    read_header,
    slot_path,
)
from keepstep.snapshot.writing.memory_reclaim import reclaim_memory
from keepstep.snapshot.writing.plan import empty_replicated_section
from keepstep.state.tree import StateError
from keepstep.system.free_memory import MARGIN
from workers.replication.sources import SectionAddress, SnapshotSource

UNREACHABLE_S = 30.0  # how long we retry an unreachable source
RETRY_S = 0.5
MAPPED_BYTES = 64 * BLOCK  # at a time
# Of the blocks that ``overwrite`` keeps, so that damage to a frozen array does not last.
RECHECKED = 1 / 16

T = TypeVar("T")


class FetchCancelledError(Exception):
    """The fetcher was cancelled."""


@dataclass(frozen=True)
class FetchRequest:
    """A rank's snapshot, and the sources of its parts in the order to try them.

    ``shared``: None for a copy of only the own part.
    """

    step: int
    world_size: int
    rank: int
    own: Sequence[SnapshotSource]
    shared: Sequence[SnapshotSource] | None

    def address(self, part: SectionKind) -> SectionAddress:
        return SectionAddress(self.step, self.world_size, self.rank, part)

    def is_in(self, header: SlotHeader) -> bool:
        identity = (header.step, header.world_size, header.rank)
        return (
            header.valid
            and header.state in (COMPLETE, OWN_ONLY)
            and identity == (self.step, self.world_size, self.rank)
        )


class SnapshotFetcher:
    """Completes slots and copies from their sources, until it is cancelled.

    ``slot`` and ``copy`` return whether they needed a source. They raise StateError, OSError and
    FetchCancelledError. Their threads call ``wrote`` with the bytes of each write.
    """

    def __init__(self, shm: Path, wrote: Callable[[int], None] = lambda count: None) -> None:
        self._shm = shm
        self._wrote = wrote
        self._cancelled = threading.Event()
        self._files: list[_CancellableFile] = []
        self._sizes: dict[Path, int] = {}  # that the files will have

    def cancel(self) -> None:
        """Write nothing after this call.

        It waits for no source: a thread that does ends when its source answers or gives up.
        """
        self._cancelled.set()
        for file in self._files.copy():
            with file.lock:
                pass

    def slot(self, wanted: FetchRequest, is_older: bool = False) -> bool:
        """Complete the slot with the wanted step. If there is none, use the least valuable one.

        ``is_older``: another slot has the rank's newest state."""
        known = {slot: header for _, slot, _, header in iter_headers(self._shm, [wanted.rank])}
        slots = {0: NOTHING, 1: NOTHING} | known

        def worth(slot: int) -> tuple[bool, bool, bool, int]:
            header = slots[slot]
            return (
                not wanted.is_in(header),
                header.complete,
                header.step < wanted.step,
                header.sequence,
            )

        sequence = 0
        if not is_older:
            sequences = [header.sequence for header in known.values() if header.valid]
            sequence = max(sequences, default=0) + 1
        path = slot_path(self._shm, wanted.rank, min(slots, key=worth))
        return self._complete(path, wanted, sequence)

    def copy(self, wanted: FetchRequest) -> bool:
        return self._complete(copy_path(self._shm, wanted.rank, wanted.step), wanted, 0)

    def overwrite(self, path: Path, wanted: FetchRequest) -> None:
        """Turn a verified copy of any step, if there is one, into the wanted snapshot.

        Blocks with the same checksum stay.
        """
        before = read_header(path) or NOTHING
        header = self._fetch_header(wanted, sequence=0)
        file = _CancellableFile(self._cancelled, self._wrote)
        self._files.append(file)
        with file.opened(path, header):
            own = _PartInFile(file, header, wanted.address(SectionKind.OWN))
            shared = _PartInFile(file, header, wanted.address(SectionKind.SHARED))
            own.inherit(before)
            shared.inherit(before)
            self._fill(own, wanted.own)
            self._fill(shared, wanted.shared or ())
            file.write(replace(header, state=COMPLETE).pack(), 0)

    def _fetch_header(self, wanted: FetchRequest, sequence: int) -> SlotHeader:
        address = wanted.address(SectionKind.OWN)
        header = self._from_any(wanted.own, address, lambda source: source.header(address))
        if not wanted.is_in(header):
            raise StateError(f"the header of rank {wanted.rank} was damaged during the transfer")
        return replace(header, state=WRITING, pinned=False, sequence=sequence)

    def _make_room(self, path: Path, size: int) -> None:
        """Reclaim the memory that this file and those of the other threads still need."""
        self._sizes[path] = size
        with contextlib.suppress(OSError):  # the write reports it
            missing = (
                end - (file.stat().st_blocks * 512 if file.exists() else 0)
                for file, end in self._sizes.copy().items()
            )
            reclaim_memory(self._shm, MARGIN * sum(max(0, count) for count in missing))

    def _complete(self, path: Path, wanted: FetchRequest, sequence: int) -> bool:
        header = read_header(path) or NOTHING
        if not wanted.is_in(header):
            header = self._fetch_header(wanted, sequence)
        if not header.complete:
            self._make_room(path, header.own_bytes if wanted.shared is None else header.end)
        file = _CancellableFile(self._cancelled, self._wrote)
        self._files.append(file)
        with file.opened(path, header):
            needed = self._fill(
                _PartInFile(file, header, wanted.address(SectionKind.OWN)), wanted.own
            )
            if wanted.shared is not None:
                needed |= self._fill(
                    _PartInFile(file, header, wanted.address(SectionKind.SHARED)), wanted.shared
                )
            if not header.complete:
                state = OWN_ONLY if wanted.shared is None else COMPLETE
                file.write(replace(header, state=state).pack(), 0)
        return needed

    def _fill(self, part: _PartInFile, sources: Sequence[SnapshotSource]) -> bool:
        if part.verify() or part.take_empty():
            return False
        self._from_any(sources, part.address, part.take)
        return True

    def _from_any(
        self,
        sources: Sequence[SnapshotSource],
        address: SectionAddress,
        take: Callable[[SnapshotSource], T],
    ) -> T:
        """Return the result of the first source that succeeds.

        Retries unreachable ones. Raises StateError with all reasons.
        """
        problems: dict[int, str] = {}
        failed_at: dict[int, float] = {}  # a large transfer may have run for minutes by then
        while not self._cancelled.is_set():
            for number, source in enumerate(sources):
                try:
                    if number not in problems:
                        return take(source)
                except ConnectionError as error:
                    now = time.monotonic()
                    first_failed_at = failed_at.setdefault(number, time.monotonic())
                    if now > first_failed_at + UNREACHABLE_S:
                        problems[number] = str(error)
                except (StateError, OSError) as error:
                    problems[number] = str(error)
            if len(problems) == len(sources):
                why = "; ".join(dict.fromkeys(problems.values())) or "no other node has it"
                raise StateError(
                    f"the {address.part} part of rank {address.rank} is damaged or missing, "
                    f"and cannot be replaced: {why}"
                )
            self._cancelled.wait(RETRY_S)
        raise FetchCancelledError


class _CancellableFile:
    """A file that changes only under ``lock``, and never after ``cancelled`` is set."""

    def __init__(self, cancelled: threading.Event, wrote: Callable[[int], None]) -> None:
        self.lock = threading.Lock()
        self._cancelled = cancelled
        self._wrote = wrote
        self._fd = -1

    @contextlib.contextmanager
    def opened(self, path: Path, header: SlotHeader) -> Iterator[None]:
        with self._unless_cancelled():
            path.parent.mkdir(mode=0o700, exist_ok=True)
            self._fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            if header.state == WRITING:
                self.write(header.pack(), 0)
            elif header.complete and os.fstat(self._fd).st_size < header.end:
                # A hole in a slot could give its rank SIGBUS.
                with self._unless_cancelled():
                    os.posix_fallocate(self._fd, 0, header.end)
            yield
        finally:
            os.close(self._fd)

    def read(self, target: memoryview, at: int) -> memoryview:
        """Return as much of ``target`` as the file fills."""
        with self._unless_cancelled():
            return target[: os.preadv(self._fd, [target], at)]

    def map_blocks(self, start: int, size: int) -> Iterator[memoryview]:
        """Yield the blocks of a range that has no holes, to be filled in place.

        ``cancel`` does not wait for that.
        """
        for at in range(start, start + size, MAPPED_BYTES):
            skipped = at % mmap.ALLOCATIONGRANULARITY
            length = skipped + min(MAPPED_BYTES, start + size - at)
            mapped = memoryview(
                mmap.mmap(
                    self._fd, length, mmap.MAP_SHARED | mmap.MAP_POPULATE, offset=at - skipped
                )
            )
            yield from (mapped[first : first + BLOCK] for first in range(skipped, length, BLOCK))

    def write(self, data: bytes | memoryview, at: int) -> None:
        with self._unless_cancelled():
            while data:
                count = os.pwrite(self._fd, data, at)
                data = data[count:]
                at += count
                self._wrote(count)

    @contextlib.contextmanager
    def _unless_cancelled(self) -> Iterator[None]:
        with self.lock:
            if self._cancelled.is_set():
                raise FetchCancelledError
            yield


class _PartInFile:
    """One part of a file, and which of its bytes are still missing."""

    def __init__(self, file: _CancellableFile, header: SlotHeader, address: SectionAddress) -> None:
        self._file = file
        self._header = header
        self.address = address
        self._image, self._description = header.sections(address.part)
        self._size = self._image.stop - self._image.start
        self._is_new = not (
            header.complete or (header.state == OWN_ONLY and address.part is SectionKind.OWN)
        )
        self._buffer = memoryview(bytearray(min(BLOCK, self._size)))
        # It begins with the blocks' checksums.
        self._text = memoryview(bytearray(self._description.stop - self._description.start))
        self._described = False
        self._missing = set(range(0, self._size, BLOCK))  # first bytes of blocks
        self._inherited = b""  # the description of the image that the file had in this place

    def inherit(self, before: SlotHeader) -> None:
        """Note the blocks of the file's previous snapshot. Call it before any part is written."""
        image, description = before.sections(self.address.part)
        if before.complete and image == self._image:
            buffer = memoryview(bytearray(description.stop - description.start))
            self._inherited = bytes(self._file.read(buffer, description.start))

    def verify(self) -> bool:
        """Return whether the file has the whole part."""
        return (
            not self._is_new
            and self._describe(self._file.read(self._text, self._description.start))
            and not self._missing
        )

    def take_empty(self) -> bool:
        """Write a shared part that has no content.

        A rank that trains alone has no replica of it.
        """
        image, text = empty_replicated_section()
        if (
            self.address.part is not SectionKind.SHARED
            or xxhash.xxh3_64_intdigest(text) != self._header.shared_xxh3
        ):
            return False
        self._file.write(image, self._image.start)
        self._file.write(text, self._description.start)
        return True

    def take(self, source: SnapshotSource) -> None:
        """Take what is missing.

        Raises StateError if something still is, and what the source raises.
        """
        part = self.address.part
        if _outline(source.header(self.address), part) != _outline(self._header, part):
            raise StateError("it differs between the nodes")
        if not self._described:
            with source.read(self.address, self._size, len(self._text)) as fill:
                fill(self._text)
            if not self._describe(self._text):
                raise StateError("the description from another node does not match its checksum")
            self._file.write(self._text, self._description.start)
        # Adjacent blocks have the same key, so each run of them takes one request.
        runs = groupby(enumerate(sorted(self._missing)), lambda pair: pair[1] - pair[0] * BLOCK)
        for _, run in runs:
            self._take_blocks(source, [at for _, at in run])
        if self._missing:
            raise StateError("the data from another node does not match its checksum")

    def _take_blocks(self, source: SnapshotSource, starts: list[int]) -> None:
        """Fetch a run of adjacent blocks, and accept those that match their checksums.

        An inherited image has its pages already, so it takes the bytes directly.
        That saves a fifth of a transfer's CPU time.
        """
        size = min(starts[-1] + BLOCK, self._size) - starts[0]
        in_place = None
        if self._inherited:
            in_place = self._file.map_blocks(self._image.start + starts[0], size)
        with source.read(self.address, starts[0], size) as fill:
            for at in starts:
                block = next(in_place) if in_place else self._buffer[: self._size - at]
                fill(block)
                if matches_checksums(block, self._text, at):
                    if not in_place:
                        self._file.write(block, self._image.start + at)
                    self._missing.remove(at)

    def _describe(self, text: memoryview) -> bool:
        """Accept the description if it is valid, and verify the blocks that the file has."""
        self._described = xxhash.xxh3_64_intdigest(text) == self._header.checksum(self.address.part)
        if self._described and not self._is_new:
            self._missing = {at for at in sorted(self._missing) if not self._has_block(at)}
        elif self._described and self._inherited:
            self._missing = {at for at in self._missing if not self._is_unchanged(at)}
        return self._described

    def _is_unchanged(self, at: int) -> bool:
        checksum = slice(at // BLOCK * SUM, (at // BLOCK + 1) * SUM)
        if self._inherited[checksum] != self._text[checksum]:
            return False
        return random.random() >= RECHECKED or self._has_block(at)

    def _has_block(self, at: int) -> bool:
        block = self._buffer[: self._size - at]
        read_bytes = len(self._file.read(block, self._image.start + at))
        return read_bytes == len(block) and matches_checksums(block, self._text, at)


def _outline(header: SlotHeader, part: SectionKind) -> tuple[int, ...]:
    return (
        header.checksum(part),
        *(section.stop - section.start for section in header.sections(part)),
    )
