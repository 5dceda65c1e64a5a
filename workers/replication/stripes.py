"""Stripes of a rank's own arrays: how they are cut, sent and combined.

With n stripes, block b of the image is in stripe b % n, in row b // n. So weights that change
spread over all stripes, in the same rows on all ranks. Blocks that are short or missing count as
filled with zeros.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Sequence
from dataclasses import dataclass

from keepstep.snapshot.formats.blocks import BLOCK, CHECKSUM_BYTES
from keepstep.snapshot.formats.slots import SectionKind, SlotHeader
from workers.replication.channel import PeerChannel
from workers.replication.peer_server import PeerServer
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
