"""Rebuild a rank's own part from the parity of its group.

Each holder of parity rebuilds one stripe: it XORs its rows with the blocks of the other covered
ranks, and forwards the result. So the node that needs the state receives it only once, from all
holders at once. Holders need only their files. As with every source, the reader verifies the bytes
against the rank's own checksums.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from keepstep.protocol.peer_address import PeerAddress
from keepstep.snapshot.formats.blocks import BLOCK
from keepstep.snapshot.formats.slots import SectionKind, SlotHeader
from keepstep.state.tree import StateError
from workers.replication.channel import PeerChannel
from workers.replication.parity_file import (
    ParityHeader,
    iter_parity_files,
    read_description,
    row_offset,
)
from workers.replication.peer_server import PeerServer
from workers.replication.sources import BufferFiller, SectionAddress, SnapshotFound, list_extents
from workers.replication.stripes import ParityStripe, ReadRows, xor_into


@dataclass(frozen=True)
class ReadDescription:
    """A request for a covered rank's own description.

    The answer is ``SnapshotFound``, then the bytes.
    """

    address: SectionAddress


@dataclass(frozen=True)
class RebuildStripe:
    """A request for the bytes of a stripe between ``start`` and ``stop`` of the image.

    The answer is ``SnapshotFound``, then the bytes.

    ``others``: where the own parts of the other covered ranks are, by rank.
    """

    stripe: ParityStripe
    start: int
    stop: int
    others: Mapping[int, PeerAddress]


@dataclass(frozen=True)
class ParitySource:
    """Rebuilds one rank's own part from parity.

    ``holders``: the nodes with its parity, by stripe. ``others``: as in ``RebuildStripe``.
    """

    holders: tuple[PeerAddress, ...]
    others: Mapping[int, PeerAddress]

    def header(self, address: SectionAddress) -> SlotHeader:
        return self._described(address)[0]

    def _described(self, address: SectionAddress) -> tuple[SlotHeader, bytes]:
        """Return the header and the description. Every holder has them."""
        for holder in self.holders[1:]:
            with contextlib.suppress(StateError):
                return _ask_description(holder, address)
        return _ask_description(self.holders[0], address)

    @contextlib.contextmanager
    def read(self, address: SectionAddress, start: int, size: int) -> Iterator[BufferFiller]:
        header, description = self._described(address)
        list_extents(header, SectionKind.OWN, start, size)  # refuses a range outside the part
        at = start
        image = header.own_arrays
        with contextlib.ExitStack() as stack:
            channels = [
                stack.enter_context(contextlib.closing(PeerChannel.open(holder)))
                for holder in self.holders
                if start < image
            ]
            for number, channel in enumerate(channels):
                stripe = ParityStripe(header, number, len(channels))
                channel.send(RebuildStripe(stripe, start, min(start + size, image), self.others))
            for channel in channels:
                channel.receive(SnapshotFound)

            def fill(target: memoryview) -> None:
                nonlocal at
                while target and at < image:
                    count = min(len(target), BLOCK - at % BLOCK, image - at)
                    channels[at // BLOCK % len(channels)].receive_into(target[:count])
                    at = at + count
                    target = target[count:]
                target[:] = description[at - image :][: len(target)]
                at += len(target)

            yield fill


def _ask_description(holder: PeerAddress, address: SectionAddress) -> tuple[SlotHeader, bytes]:
    with contextlib.closing(PeerChannel.open(holder)) as channel:
        channel.send(ReadDescription(address))
        header = channel.receive(SnapshotFound).header
        return header, channel.receive_bytes(header.own_text)


def serve_parity(port: PeerServer, shm: Path) -> None:
    """Let other nodes rebuild the ranks that the parity in ``shm`` covers."""

    def describe(request: ReadDescription, channel: PeerChannel) -> None:
        with _open_covering_file(shm, request.address) as (file, head, stripe):
            description = read_description(file, head, stripe)
            if description is None:
                raise StateError(
                    f"the parity of rank {stripe.header.rank} at step {head.step} is damaged"
                )
            channel.send(SnapshotFound(stripe.header))
            channel.send_bytes(description)

    def rebuild(request: RebuildStripe, channel: PeerChannel) -> None:
        lost = request.stripe

        def fits(head: ParityHeader) -> bool:
            return lost in head.stripes and all(
                stripe == lost or stripe.header.rank in request.others for stripe in head.stripes
            )

        with (
            _open_covering_file(shm, lost.address, fits) as (file, head, _),
            contextlib.ExitStack() as stack,
        ):
            spans = _spans(lost, request.start, request.stop)
            others = {}
            for stripe in head.stripes:
                if stripe != lost:
                    peer = request.others[stripe.header.rank]
                    others[stripe] = stack.enter_context(_rows_of(stripe, list(spans), peer))
            channel.send(SnapshotFound(lost.header))
            _forward(file, spans, others, channel)

    port.handle(ReadDescription, describe)
    port.handle(RebuildStripe, rebuild)


@contextlib.contextmanager
def _open_covering_file(
    shm: Path, address: SectionAddress, fits: Callable[[ParityHeader], bool] = bool
) -> Iterator[tuple[int, ParityHeader, ParityStripe]]:
    """Yield the open file that covers a part, its head, and the part's stripe."""
    for _, file, head in iter_parity_files(shm):
        if not head or not fits(head):
            continue
        for stripe in head.stripes:
            if stripe.address == address:
                yield file, head, stripe
                return
    raise StateError(
        f"this node has no parity for the {address.part} part of rank {address.rank} at step "
        f"{address.step}"
    )


def _spans(stripe: ParityStripe, start: int, stop: int) -> dict[int, range]:
    """Return by row which bytes of its block lie between ``start`` and ``stop`` of the image."""
    spans = {
        row: range(
            max(0, start - stripe.start(row)), min(stripe.size(row), stop - stripe.start(row))
        )
        for row in range(stripe.rows)
    }
    return {row: span for row, span in spans.items() if span}


@contextlib.contextmanager
def _rows_of(stripe: ParityStripe, rows: list[int], node: PeerAddress) -> Iterator[PeerChannel]:
    """Yield a channel on which the blocks of another covered rank arrive."""
    header = stripe.header
    with contextlib.closing(PeerChannel.open(node)) as channel:
        channel.send(ReadRows(stripe, rows, urgent=True))
        if channel.receive(SnapshotFound).header.own_xxh3 != header.own_xxh3:
            raise StateError(
                f"the snapshot of rank {header.rank} at step {header.step} is not the one that "
                "parity covers"
            )
        yield channel


def _forward(
    file: int,
    spans: Mapping[int, range],
    others: Mapping[ParityStripe, PeerChannel],
    channel: PeerChannel,
) -> None:
    total = memoryview(bytearray(BLOCK))
    scratch = memoryview(bytearray(BLOCK))
    for row, span in spans.items():
        blocks = [
            (source, scratch[:size])
            for stripe, source in others.items()
            if (size := stripe.size(row))
        ]
        if not blocks:
            channel.send_file(file, row_offset(row) + span.start, len(span))
            continue
        os.preadv(file, [total], row_offset(row))
        for source, block in blocks:
            source.receive_into(block)
            xor_into(total, block)
        channel.send_bytes(total[span.start : span.stop])
