"""After a resize, each node keeps a share of the old ranks' state, and new ranks read only the
pieces that they need.

    rank --Unix socket--> its agent's PieceRelay --port--> the node that keeps the old rank

That node verifies the blocks of each piece before it sends it. The relay holds one piece at a time,
and the summaries of all old ranks.
"""

from __future__ import annotations

import contextlib
import json
import random
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import groupby
from pathlib import Path
from typing import Annotated, TypeVar

import xxhash
from pydantic import StringConstraints

from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.peer_address import PeerAddress
from keepstep.snapshot.formats.slots import SlotHeader, map_slot, view_slot
from keepstep.snapshot.reading.remote_shards import (
    DESCRIPTION,
    FRAME,
    SUMMARY,
    PieceRange,
    compared_paths,
    describe_section,
    frame_header,
    index_local_sections,
    list_copies,
    parse_description,
    short_socket_path,
)
from keepstep.snapshot.reading.resize_summary import summarize_rank
from keepstep.state.tree import StateError
from workers.replication.channel import PeerChannel
from workers.replication.fetcher import RETRY_S, UNREACHABLE_S
from workers.replication.peer_server import PeerServer

DESCRIPTIONS = 64  # of old ranks; several new ranks may ask for one
SUMMARIES = 8192  # every node asks for them

_summarizing = threading.Lock()  # or each node that asks early would repeat that work

T = TypeVar("T")


@dataclass(frozen=True)
class ReshardCopies:
    """The copies of ``world_size`` old ranks in a folder of shared memory.

    As a request, its answer is ``HeldRanks``.
    """

    folder: Annotated[str, StringConstraints(pattern=r"^\w[^/]*$")]
    world_size: int


@dataclass(frozen=True)
class HeldRanks:
    ranks: tuple[int, ...]


@dataclass(frozen=True)
class ReadPieces:
    """A request for pieces of the old ranks' state. The answer is a frame for each piece."""

    kept: ReshardCopies
    pieces: tuple[PieceRange, ...]


def serve_pieces(port: PeerServer, shm: Path) -> None:
    """Let other nodes read what this one keeps."""

    def files(kept: ReshardCopies) -> dict[int, tuple[Path, SlotHeader]]:
        return index_local_sections(list_copies(shm, kept.folder, kept.world_size))

    def answer(request: ReadPieces, channel: PeerChannel) -> None:
        try:
            for data in _read_verified_pieces(files(request.kept), request.pieces):
                channel.send_bytes(frame_header(data))
                channel.send_bytes(data)
        except (StateError, FileNotFoundError) as error:
            channel.send_bytes(_error_frame(error))

    port.handle(ReshardCopies, lambda kept, channel: channel.send(HeldRanks(tuple(files(kept)))))
    port.handle(ReadPieces, answer)


def _read_verified_pieces(
    files: dict[int, tuple[Path, SlotHeader]], pieces: Sequence[PieceRange]
) -> Iterator[bytes | memoryview]:
    for rank, its_pieces in groupby(pieces, lambda piece: piece[0]):
        if rank not in files:
            raise StateError(f"the copy of rank {rank} is gone")
        copy = None
        for _, *wanted in its_pieces:
            if tuple(wanted) == DESCRIPTION:
                yield _description(*files[rank])
            elif tuple(wanted) == SUMMARY:
                with _summarizing:
                    summary = _summary(*files[rank])
                yield summary
            else:
                copy = copy or _OldRankCopy(*files[rank])
                yield copy.read(*wanted)  # type: ignore[arg-type]


@lru_cache(DESCRIPTIONS)
def _description(path: Path, header: SlotHeader) -> bytes:
    copy = _OldRankCopy(path, header)
    for name in compared_paths(copy.part):
        copy.read(name, 0, len(copy.part.arrays[name]))
    return describe_section(copy.part)


@lru_cache(SUMMARIES)
def _summary(path: Path, header: SlotHeader) -> bytes:
    tree = parse_description(_description(path, header), None)
    return json.dumps(summarize_rank(header.rank, tree)[0], separators=(",", ":")).encode()


class _OldRankCopy:
    """The own part of an old rank.

    It verifies each block at its first use. Raises StateError and OSError.
    """

    def __init__(self, path: Path, header: SlotHeader) -> None:
        with map_slot(path, header) as data:
            self.part = view_slot(header, data).own
        if xxhash.xxh3_64_intdigest(self.part.text) != header.own_xxh3:
            raise StateError(f"{self.part.name}: its description does not match its checksum")
        # Verify the image's header, which says where the arrays are.
        self._bytes(0, 8 + int.from_bytes(self._bytes(0, 8), "little"))

    def read(self, path: str, start: int, size: int) -> memoryview:
        first, length = self.part.places.get(path, (0, -1))
        if not 0 <= start <= start + size <= length:
            raise StateError(f"{self.part.name}: {path} has no bytes {start} to {start + size}")
        return self._bytes(first + start, size)

    def _bytes(self, start: int, size: int) -> memoryview:
        if not self.part.is_range_valid(start, size):
            raise StateError(f"{self.part.name}: a block does not match its checksum")
        return self.part.image[start : start + size]


def _error_frame(error: Exception) -> bytes:
    text = str(error).encode(errors="replace")
    return frame_header(text, is_error=True) + text


class PieceRelay:
    """Gets pieces from the ``holders`` for this node's ranks, until ``close``. Raises OSError."""

    def __init__(self, shm: Path, holders: Sequence[PeerAddress], world_size: int) -> None:
        # Shuffled, or all nodes would ask the same one at once.
        self._holders = random.sample(holders, len(holders))
        self._world_size = world_size
        # By old rank: its node, the frame of its summary.
        self._homes: dict[ReshardCopies, dict[int, tuple[PeerAddress, bytes]]] = {}
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._listener = socket.socket(socket.AF_UNIX)
        NodeFiles(shm).pieces().unlink(missing_ok=True)
        with short_socket_path(shm) as path:
            self._listener.bind(path)
        self._listener.listen()
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        self._closed.set()
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)

    def _accept(self) -> None:
        with self._listener:
            while not self._closed.is_set():
                try:
                    threading.Thread(
                        target=self._answer, args=(self._listener.accept()[0],), daemon=True
                    ).start()
                except OSError:  # closed, or too many open files
                    self._closed.wait(RETRY_S)

    def _answer(self, rank: socket.socket) -> None:
        with rank, rank.makefile("rb") as stream, contextlib.suppress(OSError, ValueError):
            folder, pieces = json.loads(stream.readline())
            try:
                for frame in self._frames(
                    ReshardCopies(folder, self._world_size), [tuple(piece) for piece in pieces]
                ):
                    rank.sendall(frame, socket.MSG_NOSIGNAL)
            except StateError as error:
                rank.sendall(_error_frame(error), socket.MSG_NOSIGNAL)

    def _frames(
        self, kept: ReshardCopies, pieces: Sequence[PieceRange]
    ) -> Iterator[bytes | memoryview]:
        with self._lock:
            if kept not in self._homes:
                self._homes[kept] = {
                    rank: (holder, frame)
                    for holder in self._holders
                    for rank, frame in self._patiently(partial(_summaries, kept), holder)
                }
        homes = self._homes[kept]
        missing = [rank for rank, *_ in pieces if rank not in homes]
        if missing:
            raise StateError(f"no node has the state of rank {missing[0]}")
        for holder, run in groupby(
            pieces, lambda piece: None if piece[1:] == SUMMARY else homes[piece[0]][0]
        ):
            if holder is None:
                yield b"".join(homes[rank][1] for rank, *_ in run)
            else:
                yield from self._patiently(partial(_take, kept, list(run)[::-1]), holder)

    def _patiently(
        self, ask: Callable[[PeerChannel], Iterator[T]], holder: PeerAddress
    ) -> Iterator[T]:
        """Ask again while the holder is unreachable.

        If its node is lost, the ranks should end for that reason, and not take the blame.
        """
        until = None
        while True:
            try:
                with contextlib.closing(PeerChannel.open(holder)) as channel:
                    yield from ask(channel)
                return
            except ConnectionError as error:
                until = until or time.monotonic() + UNREACHABLE_S
                if time.monotonic() > until or self._closed.wait(RETRY_S):
                    raise StateError(
                        f"the node at {holder.host} cannot be reached: {error}"
                    ) from error


def _summaries(kept: ReshardCopies, channel: PeerChannel) -> Iterator[tuple[int, bytes]]:
    """Yield each old rank that a node keeps, with the frame of its summary."""
    channel.send(kept)
    ranks = channel.receive(HeldRanks).ranks
    frames = _take(kept, [(rank, *SUMMARY) for rank in reversed(ranks)], channel)
    yield from zip(ranks, map(bytes, frames), strict=True)


def _take(
    kept: ReshardCopies, left: list[PieceRange], channel: PeerChannel
) -> Iterator[memoryview]:
    """Yield the frame of each piece in ``left``, from its end on, and remove that piece."""
    channel.send(ReadPieces(kept, tuple(reversed(left))))
    buffer = memoryview(bytearray(FRAME.size))
    while left:
        head = channel.receive_bytes(FRAME.size)
        is_error, size, _ = FRAME.unpack(head)
        if FRAME.size + size > len(buffer):
            buffer = memoryview(bytearray(FRAME.size + size))
        buffer[: FRAME.size] = head
        data = buffer[FRAME.size : FRAME.size + size]
        channel.receive_into(data)
        if is_error:
            raise StateError(bytes(data).decode(errors="replace"))
        left.pop()
        yield buffer[: FRAME.size + size]
