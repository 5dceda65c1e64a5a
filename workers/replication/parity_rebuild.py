"""Rebuild a rank's own part from the parity of its group.

Each holder of parity rebuilds one stripe: it XORs its rows with the blocks of the other covered
ranks, and forwards the result. So the node that needs the state receives it only once, from all
holders at once. Holders need only their files. As with every source, the reader verifies the bytes
against the rank's own checksums.

The own part is a snapshot's rank-local state: an image of arrays, and a description with the
checksums of its blocks. With n holders, block b of the image is in stripe b % n. A holder's file
has rows, each the XOR of one block of every rank that it covers.
"""

import contextlib
import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from keepstep.protocol.peer_address import PeerAddress
from keepstep.snapshot.layout import BLOCK
from keepstep.snapshot.slots import SectionKind, SlotHeader
from keepstep.state.tree import StateError
from workers.replication.parity_file import (
    ParityHeader,
    ParityStripe,
    ReadRows,
    iter_parity_files,
    read_description,
    row_offset,
    xor_into,
)
from workers.replication.peer_port import PeerChannel, PeerServer
from workers.replication.sources import BufferFiller, SectionAddress, SnapshotFound, list_extents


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
        header, _ = self._fetch_description(address)
        return header

    def _fetch_description(self, address: SectionAddress) -> tuple[SlotHeader, bytes]:
        """Return the rank's header and description, from any holder that has them intact.

        Every holder keeps them. The first holder is asked last, and its error is raised.
        """
        for holder in self.holders[1:]:
            with contextlib.suppress(StateError):
                return _ask_description(holder, address)
        return _ask_description(self.holders[0], address)

    @contextlib.contextmanager
    def read(self, address: SectionAddress, start: int, size: int) -> Iterator[BufferFiller]:
        """Yield a function that fills buffers with the next bytes of a range of the part.

        The part is its image, then its description. The image's blocks come from the holders in
        turn.
        """
        header, description = self._fetch_description(address)
        list_extents(header, SectionKind.OWN, start, size)  # refuses a range outside the part
        position = start
        image_bytes = header.own_arrays
        with contextlib.ExitStack() as stack:
            channels = []  # by stripe
            # A range within the description needs no holder, because we have that already.
            if start < image_bytes:
                channels = [
                    stack.enter_context(contextlib.closing(PeerChannel.open(holder)))
                    for holder in self.holders
                ]
            stop = min(start + size, image_bytes)
            # Ask all holders before we wait for any, so that they work at the same time.
            for number, channel in enumerate(channels):
                stripe = ParityStripe(header, number, len(channels))
                channel.send(RebuildStripe(stripe, start, stop, self.others))
            for channel in channels:
                channel.receive(SnapshotFound)

            def fill(target: memoryview) -> None:
                nonlocal position
                while target and position < image_bytes:
                    block, offset_in_block = divmod(position, BLOCK)
                    count = min(len(target), BLOCK - offset_in_block, image_bytes - position)
                    channels[block % len(channels)].receive_into(target[:count])
                    position += count
                    target = target[count:]
                # What is left of the target lies in the description.
                target[:] = description[position - image_bytes :][: len(target)]
                position += len(target)

            yield fill


def _ask_description(holder: PeerAddress, address: SectionAddress) -> tuple[SlotHeader, bytes]:
    with contextlib.closing(PeerChannel.open(holder)) as channel:
        channel.send(ReadDescription(address))
        header = channel.receive(SnapshotFound).header
        return header, channel.receive_bytes(header.own_text)


def serve_parity(peer_server: PeerServer, shm: Path) -> None:
    """Let other nodes rebuild the ranks that the parity in ``shm`` covers."""

    def send_description(request: ReadDescription, channel: PeerChannel) -> None:
        with _open_covering_file(shm, request.address) as (file, head, stripe):
            description = read_description(file, head, stripe)
            if description is None:
                raise StateError(
                    f"the backup of rank {stripe.header.rank} at step {head.step} is damaged"
                )
            channel.send(SnapshotFound(stripe.header))
            channel.send_bytes(description)

    def send_rebuilt_stripe(request: RebuildStripe, channel: PeerChannel) -> None:
        """Get the other covered ranks' blocks, XOR them with the parity, and send the result."""
        lost_stripe = request.stripe

        def can_rebuild(head: ParityHeader) -> bool:
            """Return whether a file covers the stripe, and we know where all its others are."""
            return lost_stripe in head.stripes and all(
                stripe == lost_stripe or stripe.header.rank in request.others
                for stripe in head.stripes
            )

        with (
            _open_covering_file(shm, lost_stripe.address, can_rebuild) as (file, head, _),
            contextlib.ExitStack() as stack,
        ):
            spans = _find_row_spans(lost_stripe, request.start, request.stop)
            other_channels = {}
            for stripe in head.stripes:
                if stripe != lost_stripe:
                    peer = request.others[stripe.header.rank]
                    other_channels[stripe] = stack.enter_context(
                        _request_rows(stripe, list(spans), peer)
                    )
            channel.send(SnapshotFound(lost_stripe.header))
            _send_rebuilt_blocks(file, spans, other_channels, channel)

    peer_server.handle(ReadDescription, send_description)
    peer_server.handle(RebuildStripe, send_rebuilt_stripe)


@contextlib.contextmanager
def _open_covering_file(
    shm: Path, address: SectionAddress, fits: Callable[[ParityHeader], bool] = bool
) -> Iterator[tuple[int, ParityHeader, ParityStripe]]:
    """Yield the open parity file that covers a part, its header, and the part's stripe in it.

    Skips damaged or incomplete files, which have no header, and files whose header ``fits``
    rejects. The default, ``bool``, accepts every header. Raises StateError if no file is left.
    """
    for _, file, head in iter_parity_files(shm):
        if not head or not fits(head):
            continue
        for stripe in head.stripes:
            if stripe.address == address:
                yield file, head, stripe
                return
    raise StateError(
        f"this node has no backup of the {address.part} part of rank {address.rank} at step "
        f"{address.step}"
    )


def _find_row_spans(stripe: ParityStripe, start: int, stop: int) -> dict[int, range]:
    """Return by row which bytes of its block lie between ``start`` and ``stop`` of the image."""
    spans = {
        row: range(
            max(0, start - stripe.start(row)), min(stripe.size(row), stop - stripe.start(row))
        )
        for row in range(stripe.row_count)
    }
    return {row: span for row, span in spans.items() if span}


@contextlib.contextmanager
def _request_rows(
    stripe: ParityStripe, rows: list[int], node: PeerAddress
) -> Iterator[PeerChannel]:
    """Yield a channel on which the blocks of another covered rank arrive."""
    header = stripe.header
    with contextlib.closing(PeerChannel.open(node)) as channel:
        # Training waits for this rebuild. ``urgent`` keeps the other node from serving it at a
        # lower thread priority.
        channel.send(ReadRows(stripe, rows, urgent=True))
        if channel.receive(SnapshotFound).header.own_xxh3 != header.own_xxh3:
            raise StateError(
                f"the snapshot of rank {header.rank} at step {header.step} is not the one that "
                "parity covers"
            )
        yield channel


def _send_rebuilt_blocks(
    file: int,
    spans: Mapping[int, range],
    others: Mapping[ParityStripe, PeerChannel],
    channel: PeerChannel,
) -> None:
    """Rebuild the lost rank's block of each row, and send the bytes in its span on ``channel``.

    That block is the row of the parity ``file``, XORed with the other ranks' blocks, which arrive
    on the channels in ``others``.
    """
    rebuilt = memoryview(bytearray(BLOCK))
    scratch = memoryview(bytearray(BLOCK))
    for row, span in spans.items():
        other_blocks = [
            (source, scratch[:size])
            for stripe, source in others.items()
            if (size := stripe.size(row))
        ]
        if not other_blocks:  # the other images are shorter, so the row is the block itself
            channel.send_file(file, row_offset(row) + span.start, len(span))
            continue
        os.preadv(file, [rebuilt], row_offset(row))
        for source, block in other_blocks:
            source.receive_into(block)
            xor_into(rebuilt, block)
        channel.send_bytes(rebuilt[span.start : span.stop])
