"""Sources of state: this node's memory, and another node's. They block, and verify nothing: the reader does that, on the way.

A part's bytes are its image, then its description. A range counts in these bytes, so it means the same in every source.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol

from keepstep.protocol.peer_address import InboxAddress
from keepstep.snapshot.formats.slots import COMPLETE, OWN_ONLY, PACKED_HEADER, SLOTS, Header, Part, copy_path, parse_header, slot_path
from keepstep.state.tree import StateError
from workers.replication.channel import Channel
from workers.replication.peer_server import Port

Fill = Callable[[memoryview], None]  # fills its argument with the next bytes of a range


@dataclass(frozen=True)
class Address:
    """One part of a rank's snapshot. ``world_size``: the number of ranks that took it."""

    step: int
    world_size: int
    rank: int
    part: Part


class Source(Protocol):
    """Both methods raise StateError if the source lacks the bytes, and ConnectionError while it cannot be reached."""

    def header(self, address: Address) -> Header:
        """Return the header of the snapshot, with the part's sizes and checksum."""

    def read(self, address: Address, start: int, size: int) -> AbstractContextManager[Fill]:
        """Open a range of the part."""


def size_of(header: Header, part: Part) -> int:
    return sum(section.stop - section.start for section in header.sections(part))


def extents(header: Header, part: Part, start: int, size: int) -> list[tuple[int, int]]:
    """Return (offset, size) of each piece of a slot file that holds the range. Raises StateError if it is outside the part."""
    if not 0 <= start <= start + size <= size_of(header, part):
        raise StateError(f"the {part} part of rank {header.rank} at step {header.step} has no bytes {start} to {start + size}")
    found = []
    for section in header.sections(part):
        length = section.stop - section.start
        if (count := min(start + size, length) - max(start, 0)) > 0:
            found.append((section.start + max(start, 0), count))
        start -= length
    return found


@dataclass(frozen=True)
class MemorySource:
    """The slots and copies in a node's folder."""

    shm: Path

    def header(self, address: Address) -> Header:
        with self.opened(address) as (_, header):
            return header

    @contextlib.contextmanager
    def read(self, address: Address, start: int, size: int) -> Iterator[Fill]:
        with self.opened(address) as (file, header):
            pieces = extents(header, address.part, start, size)

            def fill(target: memoryview) -> None:
                while target:
                    offset, left = pieces.pop(0)
                    if not (count := os.preadv(file, [target[:left]], offset)):
                        raise StateError(f"the snapshot of rank {address.rank} at step {address.step} was truncated")
                    pieces[:0] = [(offset + count, left - count)] if count < left else []
                    target = target[count:]

            yield fill

    @contextlib.contextmanager
    def opened(self, address: Address) -> Iterator[tuple[int, Header]]:
        """Yield the open file that has the part, and its header."""
        states = (COMPLETE, OWN_ONLY) if address.part is Part.OWN else (COMPLETE,)
        wanted = (address.step, address.world_size, address.rank)
        for path in (*(slot_path(self.shm, address.rank, slot) for slot in range(SLOTS)), copy_path(self.shm, address.rank, address.step)):
            try:
                file = path.open("rb", buffering=0)
            except FileNotFoundError:
                continue
            with file:
                header = parse_header(file.read(PACKED_HEADER))
                if header and header.sound and header.state in states and (header.step, header.world_size, header.rank) == wanted:
                    yield file.fileno(), header
                    return
        raise StateError(f"this node lacks the {address.part} part of rank {address.rank} at step {address.step}")


@dataclass(frozen=True)
class Read:
    """A request for a range. The answer is ``Found``, then the bytes."""

    address: Address
    start: int
    size: int


@dataclass(frozen=True)
class Found:
    header: Header


@dataclass(frozen=True)
class PeerSource:
    """The memory of the node at ``peer``. Each range has a connection of its own, so that all ranks move at once."""

    peer: InboxAddress

    def header(self, address: Address) -> Header:
        with contextlib.closing(Channel.open(self.peer)) as channel:
            channel.send(Read(address, 0, 0))
            return channel.receive(Found).header

    @contextlib.contextmanager
    def read(self, address: Address, start: int, size: int) -> Iterator[Fill]:
        with contextlib.closing(Channel.open(self.peer)) as channel:
            channel.send(Read(address, start, size))
            channel.receive(Found)
            yield channel.receive_into


@dataclass(frozen=True)
class Replica:
    """The snapshots of ``rank`` in ``source``, in place of those that are asked for. Equal local ranks have equal shared parts."""

    source: Source
    rank: int

    def header(self, address: Address) -> Header:
        return self.source.header(replace(address, rank=self.rank))

    def read(self, address: Address, start: int, size: int) -> AbstractContextManager[Fill]:
        return self.source.read(replace(address, rank=self.rank), start, size)


def serve(port: Port, memory: MemorySource) -> None:
    """Let other nodes read ``memory``."""

    def answer(request: Read, channel: Channel) -> None:
        with memory.opened(request.address) as (file, header):
            pieces = extents(header, request.address.part, request.start, request.size)
            if any(offset + size > os.fstat(file).st_size for offset, size in pieces):  # a broken stream would be retried
                raise StateError(f"the snapshot of rank {header.rank} at step {header.step} was truncated")
            channel.send(Found(header))
            for offset, size in pieces:
                channel.send_file(file, offset, size)

    port.handle(Read, answer)
