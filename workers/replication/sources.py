"""Sources of state: the memory of nodes, which their agents serve.

They block, and verify nothing: the reader does that, on the way. A part's bytes are its image, then
its description. A range counts in these bytes, so it means the same in every source.

Storage is not a source, because a checkpoint has another layout than a slot.

A snapshot has an own part, which is rank-local, and a shared part. The image holds a part's arrays.
A slot is a file with a snapshot of one of the node's ranks, and a copy has any other.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from io import FileIO
from pathlib import Path
from typing import Protocol

from keepstep.protocol.node_files import ALL_SLOTS, open_job_file
from keepstep.protocol.peer_address import PeerAddress
from keepstep.snapshot.formats.slots import (
    COMPLETE,
    OWN_ONLY,
    PACKED_HEADER,
    SectionKind,
    SlotHeader,
    copy_path,
    parse_header,
    slot_path,
)
from keepstep.state.tree import StateError
from workers.replication.channel import PeerChannel
from workers.replication.peer_server import PeerServer

BufferFiller = Callable[[memoryview], None]  # fills its argument with the next bytes of a range


@dataclass(frozen=True)
class SectionAddress:
    """One part of a rank's snapshot. ``world_size``: the number of ranks that took it."""

    step: int
    world_size: int
    rank: int
    part: SectionKind


class SnapshotSource(Protocol):
    """A place from which the parts of snapshots can be read.

    Both methods raise StateError if the source lacks the bytes, and ConnectionError while it
    cannot be reached.
    """

    def header(self, address: SectionAddress) -> SlotHeader:
        """Return the header of the snapshot, with the part's sizes and checksum."""

    def read(
        self, address: SectionAddress, start: int, size: int
    ) -> AbstractContextManager[BufferFiller]:
        """Open a range of the part."""


def section_size(header: SlotHeader, section_kind: SectionKind) -> int:
    return sum(section.stop - section.start for section in header.sections(section_kind))


def list_extents(
    header: SlotHeader, section_kind: SectionKind, start: int, size: int
) -> list[tuple[int, int]]:
    """Return where a range of a part's bytes lies in a slot file, as (offset, size) of each piece.

    The part's image and description are separate sections of the file, so a range may have two
    pieces. Raises StateError if it is outside the part.
    """
    if not 0 <= start <= start + size <= section_size(header, section_kind):
        raise StateError(
            f"the {section_kind} part of rank {header.rank} at step {header.step} "
            f"has no bytes {start} to "
            f"{start + size}"
        )
    extents = []
    bytes_before = 0  # of the part, before this section
    for section in header.sections(section_kind):
        section_bytes = section.stop - section.start
        start_in_section = max(start - bytes_before, 0)
        end_in_section = min(start + size - bytes_before, section_bytes)
        if end_in_section > start_in_section:
            extents.append((section.start + start_in_section, end_in_section - start_in_section))
        bytes_before += section_bytes
    return extents


@dataclass(frozen=True)
class MemorySource:
    """The slots and copies in a node's folder, as its own agent opens them."""

    shm: Path

    def header(self, address: SectionAddress) -> SlotHeader:
        with self.opened(address) as (_, header):
            return header

    @contextlib.contextmanager
    def opened(self, address: SectionAddress) -> Iterator[tuple[int, SlotHeader]]:
        """Yield the descriptor and header of the slot or copy that has the part.

        Raises StateError if there is none.
        """
        # A copy may have only the own part.
        states = (COMPLETE, OWN_ONLY) if address.part is SectionKind.OWN else (COMPLETE,)
        wanted = (address.step, address.world_size, address.rank)
        slots = [slot_path(self.shm, address.rank, slot) for slot in ALL_SLOTS]
        for path in (*slots, copy_path(self.shm, address.rank, address.step)):
            try:
                file = FileIO(path, opener=open_job_file)
            except FileNotFoundError:
                continue
            with file:
                header = parse_header(file.read(PACKED_HEADER))
                if (
                    header
                    and header.valid
                    and header.state in states
                    and (header.step, header.world_size, header.rank) == wanted
                ):
                    yield file.fileno(), header
                    return
        raise StateError(
            f"this node lacks the {address.part} part of rank {address.rank} at step {address.step}"
        )


@dataclass(frozen=True)
class ReadRange:
    """A request for a range. The answer is ``SnapshotFound``, then the bytes."""

    address: SectionAddress
    start: int
    size: int


@dataclass(frozen=True)
class SnapshotFound:
    header: SlotHeader


@dataclass(frozen=True)
class PeerSource:
    """The memory of the node at ``peer``.

    Each range has a connection of its own, so that all ranks move at once.
    """

    peer: PeerAddress

    def header(self, address: SectionAddress) -> SlotHeader:
        with contextlib.closing(PeerChannel.open(self.peer)) as channel:
            channel.send(ReadRange(address, start=0, size=0))
            return channel.receive(SnapshotFound).header

    @contextlib.contextmanager
    def read(self, address: SectionAddress, start: int, size: int) -> Iterator[BufferFiller]:
        with contextlib.closing(PeerChannel.open(self.peer)) as channel:
            channel.send(ReadRange(address, start, size))
            channel.receive(SnapshotFound)
            yield channel.receive_into


@dataclass(frozen=True)
class ReplicaSource:
    """The snapshots of ``rank`` in ``source``, in place of those that are asked for.

    Equal local ranks have equal shared parts.
    """

    source: SnapshotSource
    rank: int

    def header(self, address: SectionAddress) -> SlotHeader:
        return self.source.header(replace(address, rank=self.rank))

    def read(
        self, address: SectionAddress, start: int, size: int
    ) -> AbstractContextManager[BufferFiller]:
        return self.source.read(replace(address, rank=self.rank), start, size)


def serve_snapshots(peer_server: PeerServer, memory: MemorySource) -> None:
    """Let other nodes read ``memory``."""

    def answer(request: ReadRange, channel: PeerChannel) -> None:
        with memory.opened(request.address) as (file, header):
            extents = list_extents(header, request.address.part, request.start, request.size)
            # Refuse before sending. A stream that broke off would only make the reader retry.
            if any(offset + size > os.fstat(file).st_size for offset, size in extents):
                raise StateError(
                    f"the snapshot of rank {header.rank} at step {header.step} was truncated"
                )
            channel.send(SnapshotFound(header))
            for offset, size in extents:
                channel.send_file(file, offset, size)

    peer_server.handle(ReadRange, answer)
