"""The format of parity: how snapshots are cut into stripes, and the files that hold their XOR.

A rank's own arrays are cut into as many stripes as its parity group has other nodes. With n
stripes, block b is in stripe b % n, in row b // n. So weights that change spread over all stripes,
in the same rows on all ranks. Blocks that are short or missing count as filled with zeros.

A node has one or two files ``parity-<local rank>-<slot>`` for each local rank of its group:
[4096-byte head][rows][checksums of the rows][own descriptions of the covered ranks]. A row is the
XOR of one block of each covered rank. The head says what the file covers, so it can be used without
knowing the group that wrote it. The writer clears the head first and writes it last.
"""

import contextlib
import errno
import os
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from io import FileIO
from pathlib import Path

import xxhash
from pydantic import TypeAdapter

from keepstep.protocol.node_files import NodeFiles, open_job_file
from keepstep.snapshot.layout import BLOCK, CHECKSUM_BYTES
from keepstep.snapshot.slots import SectionKind, SlotHeader
from keepstep.snapshot.writing.slot_file import SPARE, padded_size
from keepstep.system.resource_limits import MARGIN, free_bytes
from keepstep.system.shared_memory import reserve_and_map
from workers.contract.agent_messages import HeldParity
from workers.replication.peer_port import PeerChannel, PeerServer
from workers.replication.sources import MemorySource, SectionAddress, SnapshotFound, list_extents

# A third of a rank's share of a full CPU; with less, a thread that holds the GIL would stall its
# agent.
NICENESS = 5


@dataclass(frozen=True)
class ParityStripe:
    """Stripe ``number`` of ``count`` of the own arrays in the snapshot with ``header``."""

    header: SlotHeader
    number: int
    count: int

    @property
    def address(self) -> SectionAddress:
        return SectionAddress(
            self.header.step, self.header.world_size, self.header.rank, SectionKind.OWN
        )

    @property
    def row_count(self) -> int:
        """The number of blocks in this stripe."""
        return len(range(self.start(0), self.header.own_arrays, self.count * BLOCK))

    def start(self, row: int) -> int:
        """Return the offset of a row's block in the image."""
        return (row * self.count + self.number) * BLOCK

    def size(self, row: int) -> int:
        """Return the bytes of a row's block; 0 after the end of the image."""
        return max(0, min(BLOCK, self.header.own_arrays - self.start(row)))

    def checksum(self, row: int, description: bytes) -> bytes:
        """Return the checksum of a row's block, or no bytes if the image ends before it.

        The snapshot's ``description`` begins with the checksums of all blocks.
        """
        offset = self.start(row) // BLOCK * CHECKSUM_BYTES
        return description[offset : offset + CHECKSUM_BYTES] if self.size(row) else b""


@dataclass(frozen=True)
class ReadRows:
    """A request for blocks of a stripe.

    The answer is ``SnapshotFound``, then the blocks. ``urgent``: no rank trains until it is
    answered.
    """

    stripe: ParityStripe
    rows: Sequence[int]
    urgent: bool


def serve_stripes(peer_server: PeerServer, memory: MemorySource) -> None:
    """Let the other nodes of the group read stripes from ``memory``."""

    def answer(request: ReadRows, channel: PeerChannel) -> None:
        stripe = request.stripe
        # Ranks wait for an urgent request, which rebuilds lost state. Any other request yields the
        # CPU to training.
        if not request.urgent:
            lower_thread_priority()
        with memory.opened(stripe.address) as (file, header):
            blocks = [  # each lies within the image, and so is a single extent
                list_extents(header, SectionKind.OWN, stripe.start(row), stripe.size(row))[0]
                for row in request.rows
                if stripe.size(row)
            ]
            channel.send(SnapshotFound(header))
            for offset, size in blocks:
                channel.send_file(file, offset, size)

    peer_server.handle(ReadRows, answer)


def xor_into(target: memoryview, other: memoryview) -> None:
    """XOR ``other`` into the start of ``target``, without the GIL."""
    import numpy as np  # imported late, because most agents never need it

    into = np.frombuffer(target[: len(other)], np.uint8)
    np.bitwise_xor(into, np.frombuffer(other, np.uint8), out=into)


def lower_thread_priority() -> None:
    """Let training go before this thread, until it ends."""
    with contextlib.suppress(OSError):  # the process is even nicer
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), NICENESS)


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
        elif capacity < status.st_size:
            os.ftruncate(file, capacity)
        # Keep the mapping unless the file was replaced or resized.
        if (status.st_ino, capacity) != (self._inode, len(self.memory)):
            self.memory = reserve_and_map(file, capacity)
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
