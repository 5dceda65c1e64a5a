"""Parity in shared memory: its format, and how agents list, write and drop it.

A node has one or two files ``parity-<local rank>-<slot>`` for each local rank of its group:
[4096-byte head][rows][checksums of the rows][own descriptions of the covered ranks]. A row is the
XOR of one block of each covered rank. The head says what the file covers, so it can be used without
knowing the group that wrote it. The writer clears the head first and writes it last.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from io import FileIO
from pathlib import Path

import xxhash
from pydantic import TypeAdapter

from keepstep.protocol.node_files import NodeFiles, open_job_file
from keepstep.snapshot.formats.blocks import BLOCK, CHECKSUM_BYTES
from keepstep.snapshot.formats.slots import SlotHeader
from keepstep.snapshot.writing.slot_file import SPARE, padded_size
from keepstep.system.free_memory import MARGIN, free_bytes
from keepstep.system.shared_memory import map_populated
from workers.contract.agent_messages import HeldParity
from workers.replication.stripes import ParityStripe

HEAD = 4096


@dataclass(frozen=True)
class ParityHeader:
    """Says which snapshots a parity file covers, and where its sections are.

    ``covered``: by stripe, the header of the covered rank; None if that node has no such rank.
    ``writes`` counts the file's uses.
    """

    step: int
    generation: int
    world_size: int
    covered: tuple[SlotHeader | None, ...]
    writes: int

    @property
    def ranks(self) -> tuple[int | None, ...]:
        return tuple(None if header is None else header.rank for header in self.covered)

    @property
    def stripes(self) -> list[ParityStripe]:
        """The stripes whose XOR this file holds, one from each covered rank.

        With n entries in ``covered``, stripe i is every n-th block of a rank's own arrays, starting
        at block i.
        """
        return [
            ParityStripe(header, number, len(self.covered))
            for number, header in enumerate(self.covered)
            if header is not None
        ]

    @property
    def row_count(self) -> int:
        return max(stripe.row_count for stripe in self.stripes)

    @property
    def checksum_range(self) -> slice:
        """The position of the rows' checksums in the file."""
        return slice(
            row_offset(self.row_count), row_offset(self.row_count) + self.row_count * CHECKSUM_BYTES
        )

    def description_range(self, stripe: ParityStripe) -> slice:
        """Return where in the file the description of the rank with this stripe is."""
        start = self.checksum_range.stop + sum(
            other.header.own_text for other in self.stripes if other.number < stripe.number
        )
        return slice(start, start + stripe.header.own_text)

    @property
    def end(self) -> int:
        """The number of bytes that the file needs."""
        return int(self.description_range(self.stripes[-1]).stop)

    def pack(self) -> bytes:
        """Return the first HEAD bytes of the file: a checksum, then this header as JSON."""
        text = _HEAD_ADAPTER.dump_json(self).ljust(HEAD - CHECKSUM_BYTES)
        assert len(text) == HEAD - CHECKSUM_BYTES
        return xxhash.xxh3_64_digest(text) + text


_HEAD_ADAPTER = TypeAdapter(ParityHeader)


def row_offset(row: int) -> int:
    return HEAD + row * BLOCK


def read_parity_header(file: int) -> ParityHeader | None:
    """Return the file's header; None if the file is incomplete or the header is damaged."""
    data = os.pread(file, HEAD, 0)
    if xxhash.xxh3_64_digest(data[CHECKSUM_BYTES:]) != data[:CHECKSUM_BYTES]:
        return None
    head = _HEAD_ADAPTER.validate_json(data[CHECKSUM_BYTES:])
    return head if head.end <= os.fstat(file).st_size else None


def read_description(file: int, head: ParityHeader, stripe: ParityStripe) -> bytes | None:
    """Return a covered rank's own description; None if it is damaged."""
    text = os.pread(file, stripe.header.own_text, head.description_range(stripe).start)
    return text if xxhash.xxh3_64_intdigest(text) == stripe.header.own_xxh3 else None


def iter_parity_files(shm: Path) -> Iterator[tuple[Path, int, ParityHeader | None]]:
    """Yield (path, open file, head). Each file is open until the next one is asked for."""
    for path in sorted(shm.glob(NodeFiles(shm).parity("*", "*").name)):
        try:
            file = FileIO(path, opener=open_job_file)
        except FileNotFoundError:
            continue
        with file:
            yield path, file.fileno(), read_parity_header(file.fileno())


def list_held_parity(shm: Path) -> tuple[HeldParity, ...]:
    """List the complete parity on this node, without verifying it."""
    covered_ranks = defaultdict(list)
    for _, _, head in iter_parity_files(shm):
        if head is not None:
            covered_ranks[head.step, head.world_size].append(head.ranks)
    return tuple(
        HeldParity(step, world_size, tuple(covers))
        for (step, world_size), covers in sorted(covered_ranks.items())
    )


def drop_parity(shm: Path, keep: Callable[[ParityHeader], bool]) -> None:
    """Remove the incomplete files, and those for which ``keep`` returns False.

    Call it while nothing is being protected.
    """
    for path, _, head in iter_parity_files(shm):
        if head is None or not keep(head):
            path.unlink(missing_ok=True)


class ParityFile:
    """One file as its writer sees it.

    It stays mapped, because a page fault costs more than the bytes of its page.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.memory = memoryview(b"")
        self._inode = 0

    def head(self) -> ParityHeader | None:
        with (
            contextlib.suppress(FileNotFoundError),
            FileIO(self.path, opener=open_job_file) as file,
        ):
            return read_parity_header(file.fileno())
        return None

    def open(self) -> int:
        return open_job_file(self.path, os.O_RDWR | os.O_CREAT)

    def remove(self) -> None:
        self.path.unlink(missing_ok=True)
        self.memory = memoryview(b"")

    def reserve(self, file: int, size: int) -> None:
        """Give the open ``file`` at least ``size`` bytes, and map all of it as ``memory``.

        A file that is far too large shrinks. Raises OSError if space runs out.
        """
        status = os.fstat(file)
        # A file gets some padding, so that it need not be resized for each small change.
        can_keep_size = size <= status.st_size <= padded_size(size) + SPARE
        capacity = status.st_size if can_keep_size else padded_size(size)
        if capacity > status.st_size:
            _check_free_bytes(self.path.parent, capacity - status.st_size)
            os.posix_fallocate(file, 0, capacity)
        elif capacity < status.st_size:
            os.ftruncate(file, capacity)
        # Keep the mapping unless the file was replaced or resized.
        if (status.st_ino, capacity) != (self._inode, len(self.memory)):
            self.memory = memoryview(map_populated(file, capacity))
            self._inode = status.st_ino


def _check_free_bytes(shm: Path, size: int) -> None:
    """Raise OSError unless ``size`` more bytes, with a margin, fit into shared memory."""
    free = free_bytes(shm)
    if free < size * MARGIN:
        sizes = (
            f"the backup of other nodes needs {size * MARGIN / 2**20:,.0f} MiB more for a rank, "
            f"but only {free / 2**20:,.0f} MiB are free"
        )
        raise OSError(
            errno.ENOSPC,
            f"{sizes}. Enlarge shared memory ({shm.parent}) or the memory limit, or use more nodes",
        )
