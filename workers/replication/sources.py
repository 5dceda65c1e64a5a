"""The snapshots in a node's memory, and how other nodes read them.

A snapshot lies in a slot of one of the node's ranks, or else in a *copy*: the file
``copies-<step>/snap-<rank>-0``, in the same format. A copy comes from a slot of an earlier set of
active nodes, or from another node for a resize. One with only the rank-local part is sparse.

Sources block, and verify nothing: the reader does that, on the way. A part's bytes are its image of
arrays, then its description. A range counts in these bytes, so it means the same in every source.
Storage is not a source, because a checkpoint has another layout than a slot.
"""

import contextlib
import glob
import os
import re
import shutil
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from io import FileIO
from pathlib import Path
from typing import Protocol

from keepstep.protocol.node_files import ALL_SLOTS, NodeFiles, open_job_file
from keepstep.protocol.peer_address import PeerAddress
from keepstep.snapshot.slots import (
    COMPLETE,
    OWN_ONLY,
    PACKED_HEADER,
    SectionKind,
    SlotHeader,
    copy_path,
    parse_header,
    read_header,
    slot_path,
)
from keepstep.state.tree import StateError
from workers.contract.agent_messages import SnapshotCopy
from workers.replication.peer_port import PeerChannel, PeerServer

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


KEPT_STEPS = 2  # as many as a rank's slots hold
_FOLDER = re.compile(r"copies-(\d+)")
_FILE = re.compile(r"snap-(\d+)-\d")


def list_copies(shm: Path) -> tuple[SnapshotCopy, ...]:
    """List the copies on this node, without verifying them."""
    # Build the pattern ``<shm>/copies-*/snap-*-0``. A folder of copies names its files as ``shm``
    # does.
    folders = NodeFiles(Path(glob.escape(str(shm)))).copies("*")
    pattern = str(NodeFiles(folders).snapshot("*", 0))
    copies = []
    for path in map(Path, glob.glob(pattern)):
        header = read_header(path)
        if not header or not header.valid or header.state not in (COMPLETE, OWN_ONLY):
            continue
        if path == copy_path(shm, header.rank, header.step):  # its header agrees with its name
            copies.append(
                SnapshotCopy(header.rank, header.step, header.complete, header.world_size)
            )
    return tuple(sorted(copies, key=lambda copy: (copy.step, copy.rank)))


def convert_slots_to_copies(shm: Path, ranks: Collection[int], world_size: int) -> None:
    """After a change of nodes, turn the slots that no longer belong to ``ranks`` into copies.

    Those are the slots of other ranks, and those from another ``world_size``. Incomplete slots of
    other ranks are removed. Call it while no rank runs.
    """
    for name in _list_names(shm):
        match = _FILE.fullmatch(name)
        if not match:
            continue
        path = shm / name
        rank = int(match[1])
        header = read_header(path)
        if header is None or not header.complete or header.rank != rank:
            if rank not in ranks:
                path.unlink()
        elif rank not in ranks or header.world_size != world_size:
            target = copy_path(shm, rank, header.step)
            target.parent.mkdir(mode=0o700, exist_ok=True)
            os.replace(path, target)


def prune_copies(shm: Path, ranks: Collection[int], world_size: int, step: int) -> None:
    """Remove the copies that are of no use once all ranks can restore ``step``.

    That is all but the KEPT_STEPS newest up to ``step``. Of those that ``convert_slots_to_copies``
    has set aside, only ``step`` itself may stay.
    """
    up_to_step = {copy.step for copy in list_copies(shm) if copy.step <= step}
    reassigned = _list_reassigned_steps(shm, ranks, world_size) - {step}
    useful = up_to_step - reassigned
    kept = set(sorted(useful)[-KEPT_STEPS:])
    _remove_steps(shm, _list_folder_steps(shm) - kept)


def drop_reassigned_copies(shm: Path, ranks: Collection[int], world_size: int) -> None:
    """Remove the copies from before a change of nodes, once the ranks have newer snapshots."""
    _remove_steps(shm, _list_reassigned_steps(shm, ranks, world_size))


def _list_reassigned_steps(shm: Path, ranks: Collection[int], world_size: int) -> set[int]:
    """Return the steps of the copies from before a change of nodes.

    These are from another ``world_size``, or are whole snapshots of ranks that now run elsewhere.
    """
    return {
        copy.step
        for copy in list_copies(shm)
        if copy.world_size != world_size or (copy.whole and copy.rank not in ranks)
    }


def _list_folder_steps(shm: Path) -> set[int]:
    """Return the steps that have a folder of copies, whether these are valid or not."""
    matches = map(_FOLDER.fullmatch, _list_names(shm))
    return {int(match[1]) for match in matches if match}


def _remove_steps(shm: Path, steps: set[int]) -> None:
    for step in steps:
        shutil.rmtree(NodeFiles(shm).copies(step), ignore_errors=True)


def _list_names(folder: Path) -> list[str]:
    with contextlib.suppress(FileNotFoundError):
        return os.listdir(folder)
    return []
