"""Complete a slot or a copy: verify what the file has, and take the rest from sources.

It blocks, so give each rank a thread.

- A block passes through one buffer that stays in the cache. It reaches the file only if it matches
  its checksum.
- A new file becomes usable only after its last byte. A repair writes only damaged bytes, so other
  nodes may read the file meanwhile.

We write to the file instead of mapping it, which saves page faults and zeroed pages.

A copy holds a snapshot that is not in its rank's slot. Slots and copies have an own part, which is
rank-local, and a shared part, which is equal on all ranks. A part is an image of arrays, and a
description with the checksums of the image's blocks. NOTHING is the header of an empty file. A
header's ``sequence`` orders a rank's slots by age.
"""

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from itertools import batched
from pathlib import Path

import xxhash

from keepstep.protocol.node_files import open_job_file
from keepstep.snapshot.layout import BLOCK, matches_checksums
from keepstep.snapshot.slots import (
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
from keepstep.snapshot.writing.plan import empty_replicated_section
from keepstep.state.tree import StateError
from workers.replication.sources import SectionAddress, SnapshotSource

UNREACHABLE_S = 30.0  # how long we retry an unreachable source
VERIFYING_THREADS = 8
BLOCKS_PER_TASK = 64
RETRY_S = 0.5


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

    def address(self, section_kind: SectionKind) -> SectionAddress:
        return SectionAddress(self.step, self.world_size, self.rank, section_kind)

    def matches_header(self, header: SlotHeader) -> bool:
        """Return whether a file with this header has at least the own part of the snapshot."""
        identity = (header.step, header.world_size, header.rank)
        return (
            header.valid
            and header.state in (COMPLETE, OWN_ONLY)
            and identity == (self.step, self.world_size, self.rank)
        )


class SnapshotFetcher:
    """Completes slots and copies from their sources, until it is cancelled.

    ``complete_slot`` and ``complete_copy`` return whether they needed a source. They raise
    StateError, OSError and FetchCancelledError. Their threads call ``tick`` with the bytes of each
    write, and of each read that verifies the file.
    """

    def __init__(self, shm: Path, tick: Callable[[int], None] = lambda count: None) -> None:
        self._shm = shm
        self._tick = tick
        self._cancelled = threading.Event()
        self._files: list[_CancellableFile] = []

    def cancel(self) -> None:
        """Write nothing after this call.

        It waits for no source: a thread that does ends when its source answers or gives up.
        """
        self._cancelled.set()
        for file in self._files.copy():
            with file.lock:  # wait for a write that is in progress
                pass

    def complete_slot(self, request: FetchRequest) -> bool:
        """Complete the slot that has the wanted step, or else overwrite the least valuable one."""
        existing = {slot: header for _, slot, _, header in iter_headers(self._shm, [request.rank])}
        # Slots 0 and 1 are created if they are missing. The third is used only if it exists.
        headers = {0: NOTHING, 1: NOTHING} | existing

        def overwrite_order(slot: int) -> tuple[bool, bool, bool, int]:
            """Rank a slot for overwriting. The lowest goes first.

            That is the one with the wanted step, then an incomplete one, then one with a newer step
            than wanted, then the oldest.
            """
            header = headers[slot]
            return (
                not request.matches_header(header),
                header.complete,
                header.step < request.step,
                header.sequence,
            )

        # The highest sequence number marks the rank's newest slot.
        sequences = [header.sequence for header in existing.values() if header.valid]
        sequence = max(sequences, default=0) + 1
        path = slot_path(self._shm, request.rank, min(headers, key=overwrite_order))
        return self._complete_file(path, request, sequence)

    def complete_copy(self, request: FetchRequest) -> bool:
        """Complete the snapshot as a copy, which lies outside the slots of this node's ranks."""
        path = copy_path(self._shm, request.rank, request.step)
        return self._complete_file(path, request, sequence=0)

    def _fetch_header(self, request: FetchRequest, sequence: int) -> SlotHeader:
        """Get the snapshot's header from a source, and mark it as being written."""
        address = request.address(SectionKind.OWN)
        header = self._try_sources(request.own, address, lambda source: source.header(address))
        if not request.matches_header(header):
            raise StateError(f"the header of rank {request.rank} was damaged during the transfer")
        return replace(header, state=WRITING, pinned=False, sequence=sequence)

    def _complete_file(self, path: Path, request: FetchRequest, sequence: int) -> bool:
        """Make the file hold the wanted snapshot, verified. Return whether that needed a source.

        If it holds another snapshot, it is overwritten, and gets the number ``sequence``.
        """
        header = read_header(path) or NOTHING
        if not request.matches_header(header):
            header = self._fetch_header(request, sequence)
        file = _CancellableFile(self._cancelled, self._tick)
        # ``cancel`` waits for the writes to the files in this list.
        self._files.append(file)
        with file.opened(path, header):
            fetched_own = self._complete_part(
                _PartInFile(file, header, request.address(SectionKind.OWN)), request.own
            )
            fetched_shared = False
            # Without sources for the shared part, only the own part is wanted.
            if request.shared is not None:
                fetched_shared = self._complete_part(
                    _PartInFile(file, header, request.address(SectionKind.SHARED)), request.shared
                )
            if not header.complete:  # only this makes the file usable
                state = OWN_ONLY if request.shared is None else COMPLETE
                file.write(replace(header, state=state).pack(), 0)
        return fetched_own or fetched_shared

    def _complete_part(self, part: _PartInFile, sources: Sequence[SnapshotSource]) -> bool:
        """Verify a part, and fetch what is missing or damaged. Return whether any was fetched."""
        if part.verify() or part.write_if_empty():
            return False
        self._try_sources(sources, part.address, part.fetch_from)
        return True

    def _try_sources[T](
        self,
        sources: Sequence[SnapshotSource],
        address: SectionAddress,
        take: Callable[[SnapshotSource], T],
    ) -> T:
        """Call ``take`` with each source in turn, and return the first result.

        An unreachable source is retried for UNREACHABLE_S, and any other error rules it out. Raises
        StateError with all reasons once none is left.
        """
        problems: dict[int, str] = {}  # why a source is ruled out, by its number
        # The limit counts from a source's first failure, since a transfer may run for minutes.
        failed_at: dict[int, float] = {}
        while not self._cancelled.is_set():
            for number, source in enumerate(sources):
                if number in problems:
                    continue
                try:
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

    def __init__(self, cancelled: threading.Event, tick: Callable[[int], None]) -> None:
        self.lock = threading.Lock()
        self._cancelled = cancelled
        self._tick = tick
        self._fd = -1

    @contextlib.contextmanager
    def opened(self, path: Path, header: SlotHeader) -> Iterator[None]:
        """Open or create the file for the snapshot with ``header``, until the block ends."""
        with self._unless_cancelled():
            path.parent.mkdir(mode=0o700, exist_ok=True)
            self._fd = open_job_file(path, os.O_RDWR | os.O_CREAT)
        try:
            if header.state == WRITING:  # invalidate whatever the file held before
                self.write(header.pack(), 0)
            elif header.complete and os.fstat(self._fd).st_size < header.end:
                # The file was truncated. Allocate all of it: a hole could give its rank SIGBUS.
                with self._unless_cancelled():
                    os.posix_fallocate(self._fd, 0, header.end)
            yield
        finally:
            os.close(self._fd)

    def read(self, target: memoryview, offset: int) -> memoryview:
        """Read from ``offset`` into ``target``, and return the part of it that was filled."""
        with self._unless_cancelled():
            self._tick(len(target))
        return target[: os.preadv(self._fd, [target], offset)]  # several threads read at once

    def write(self, data: bytes | memoryview, offset: int) -> None:
        with self._unless_cancelled():
            while data:
                count = os.pwrite(self._fd, data, offset)
                data = data[count:]
                offset += count
                self._tick(count)

    @contextlib.contextmanager
    def _unless_cancelled(self) -> Iterator[None]:
        with self.lock:
            if self._cancelled.is_set():
                raise FetchCancelledError
            yield


class _PartInFile:
    """The own or the shared part of a snapshot in a file, and which of its bytes are missing.

    A part is an image of arrays, and a description that begins with the checksums of the image's
    blocks. A block is known by its offset in the image.
    """

    def __init__(self, file: _CancellableFile, header: SlotHeader, address: SectionAddress) -> None:
        self._file = file
        self._header = header
        self.address = address
        self._image_range, self._description_range = header.sections(address.part)
        self._image_bytes = self._image_range.stop - self._image_range.start
        has_own_part = header.state == OWN_ONLY and address.part is SectionKind.OWN
        self._is_new = not (header.complete or has_own_part)  # the file never had this part
        self._buffer = memoryview(bytearray(min(BLOCK, self._image_bytes)))
        self._description_bytes = memoryview(
            bytearray(self._description_range.stop - self._description_range.start)
        )
        self._has_description = False
        self._missing_blocks = set(range(0, self._image_bytes, BLOCK))

    def verify(self) -> bool:
        """Check what the file has of the part, and return whether all of it is there and intact."""
        if self._is_new:
            return False
        description = self._file.read(self._description_bytes, self._description_range.start)
        return self._accept_description(description) and not self._missing_blocks

    def write_if_empty(self) -> bool:
        """If this is a shared part without content, write it and return True.

        It needs no source, and may have none: a rank that trains alone has no replica on another
        node.
        """
        image, text = empty_replicated_section()
        if (
            self.address.part is not SectionKind.SHARED
            or xxhash.xxh3_64_intdigest(text) != self._header.shared_xxh3
        ):
            return False
        self._file.write(image, self._image_range.start)
        self._file.write(text, self._description_range.start)
        return True

    def fetch_from(self, source: SnapshotSource) -> None:
        """Fetch the missing description and blocks from ``source``.

        Raises StateError if something is still missing afterward, and whatever the source raises.
        """
        section_kind = self.address.part
        # The source must have the very same part, or its blocks would not fit ours.
        if _get_checksum_and_sizes(
            source.header(self.address), section_kind
        ) != _get_checksum_and_sizes(self._header, section_kind):
            raise StateError("it differs between the nodes")
        if not self._has_description:
            # In a source, the description follows the image. It comes first, because it has the
            # checksums.
            with source.read(self.address, self._image_bytes, len(self._description_bytes)) as fill:
                fill(self._description_bytes)
            if not self._accept_description(self._description_bytes):
                raise StateError("the description from another node does not match its checksum")
            self._file.write(self._description_bytes, self._description_range.start)
        for run in _group_adjacent_blocks(self._missing_blocks):  # one request for each
            self._take_blocks(source, run)
        if self._missing_blocks:
            raise StateError("the data from another node does not match its checksum")

    def _take_blocks(self, source: SnapshotSource, offsets: list[int]) -> None:
        """Fetch a run of adjacent blocks, and accept those that match their checksums."""
        size = min(offsets[-1] + BLOCK, self._image_bytes) - offsets[0]
        with source.read(self.address, offsets[0], size) as fill:
            for offset in offsets:
                block = self._buffer[: self._image_bytes - offset]
                fill(block)
                if matches_checksums(block, self._description_bytes, offset):
                    self._file.write(block, self._image_range.start + offset)
                    self._missing_blocks.remove(offset)

    def _accept_description(self, text: memoryview) -> bool:
        """Return whether the description matches its checksum.

        If so, also strike the blocks that the file has already from the missing ones.
        """
        self._has_description = xxhash.xxh3_64_intdigest(text) == self._header.checksum(
            self.address.part
        )
        # Read each block to see whether it is intact. The ranks wait for that, so use their cores.
        if self._has_description and not self._is_new:
            shares = batched(sorted(self._missing_blocks), BLOCKS_PER_TASK, strict=False)
            with ThreadPoolExecutor(min(VERIFYING_THREADS, os.process_cpu_count() or 1)) as threads:
                self._missing_blocks = set().union(*threads.map(self._find_damaged, shares))
        return self._has_description

    def _find_damaged(self, offsets: Sequence[int]) -> list[int]:
        """Read blocks from the file, and return those that do not match their checksums."""
        buffer = memoryview(bytearray(len(self._buffer)))
        return [offset for offset in offsets if not self._has_block(offset, buffer)]

    def _has_block(self, offset: int, buffer: memoryview) -> bool:
        block = buffer[: self._image_bytes - offset]
        read_bytes = len(self._file.read(block, self._image_range.start + offset))
        return read_bytes == len(block) and matches_checksums(
            block, self._description_bytes, offset
        )


def _group_adjacent_blocks(offsets: Iterable[int]) -> list[list[int]]:
    """Sort the offsets of blocks, and split them into runs without gaps."""
    runs: list[list[int]] = []
    for offset in sorted(offsets):
        if runs and offset == runs[-1][-1] + BLOCK:
            runs[-1].append(offset)
        else:
            runs.append([offset])
    return runs


def _get_checksum_and_sizes(header: SlotHeader, section_kind: SectionKind) -> tuple[int, ...]:
    return (
        header.checksum(section_kind),
        *(section.stop - section.start for section in header.sections(section_kind)),
    )
