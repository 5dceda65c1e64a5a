"""After a resize, each node keeps a share of the old ranks' state, and new ranks read only the
pieces that they need.

    rank --Unix socket--> its agent's PieceRelay --port--> the node that keeps the old rank

That node verifies the blocks of each piece before it sends it. The relay holds one piece at a time,
and the summaries of all old ranks.

A piece is a range of bytes in an array of an old rank. That rank's description lists its state. Its
much smaller summary says where its shards lie, and which other ranks' states have the same form. A
frame is a header with a size, then a piece or the text of an error.
"""

import contextlib
import json
import random
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import groupby
from pathlib import Path
from typing import Annotated, NamedTuple

import xxhash
from pydantic import StringConstraints

from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.peer_address import PeerAddress
from keepstep.snapshot.remote_shards import (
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
from keepstep.snapshot.resize_summary import summarize_rank
from keepstep.snapshot.slots import SlotHeader, map_slot, view_slot
from keepstep.state.tree import StateError
from workers.replication.fetcher import RETRY_S, UNREACHABLE_S
from workers.replication.peer_port import PeerChannel, PeerServer

DESCRIPTIONS = 64  # of old ranks; several new ranks may ask for one
SUMMARIES = 8192  # every node asks for them
_LENGTH_BYTES = 8

_summarizing = threading.Lock()  # or each node that asks early would repeat that work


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


def serve_pieces(peer_server: PeerServer, shm: Path) -> None:
    """Let other nodes read what this one keeps."""

    def index_files(copies: ReshardCopies) -> dict[int, tuple[Path, SlotHeader]]:
        return index_local_sections(list_copies(shm, copies.folder, copies.world_size))

    def answer(request: ReadPieces, channel: PeerChannel) -> None:
        try:
            for data in _read_verified_pieces(index_files(request.kept), request.pieces):
                channel.send_bytes(frame_header(data))
                channel.send_bytes(data)
        except (StateError, FileNotFoundError) as error:
            channel.send_bytes(_build_error_frame(error))

    peer_server.handle(
        ReshardCopies, lambda copies, channel: channel.send(HeldRanks(tuple(index_files(copies))))
    )
    peer_server.handle(ReadPieces, answer)


def _read_verified_pieces(
    files: dict[int, tuple[Path, SlotHeader]], pieces: Sequence[PieceRange]
) -> Iterator[bytes | memoryview]:
    """Yield the bytes of each piece, from the copies in ``files``, which is by old rank.

    A piece is (rank, array path, start, size). Two special ranges stand for the rank's description
    and its summary. Raises StateError if a copy is gone or damaged.
    """
    for rank, pieces_of_rank in groupby(pieces, lambda piece: piece[0]):
        if rank not in files:
            raise StateError(f"the copy of rank {rank} is gone")
        file, header = files[rank]
        copy = None  # opened at its first use
        for _, path, start, size in pieces_of_rank:
            if (path, start, size) == DESCRIPTION:
                yield _describe_old_rank(file, header)
            elif (path, start, size) == SUMMARY:
                # The summary is cached. The lock keeps nodes that ask at once from each computing
                # it.
                with _summarizing:
                    summary = _summarize_old_rank(file, header)
                yield summary
            else:
                copy = copy or _OldRankCopy(file, header)
                yield copy.read(path, start, size)


@lru_cache(DESCRIPTIONS)
def _describe_old_rank(path: Path, header: SlotHeader) -> bytes:
    """Return the description of an old rank's own part, from its copy at ``path``."""
    copy = _OldRankCopy(path, header)
    # A resize may compare all arrays except shards between the old ranks, and the description has
    # only their checksums. So read those arrays here, which verifies that they are undamaged.
    for name in compared_paths(copy.part):
        copy.read(name, 0, len(copy.part.arrays[name]))
    return describe_section(copy.part)


@lru_cache(SUMMARIES)
def _summarize_old_rank(path: Path, header: SlotHeader) -> bytes:
    """Return as JSON the summary of an old rank's own part, from its copy at ``path``."""
    tree = parse_description(_describe_old_rank(path, header), None)
    summary, _ = summarize_rank(header.rank, tree)
    return json.dumps(summary, separators=(",", ":")).encode()


class _OldRankCopy:
    """The own part of an old rank.

    It verifies each block at its first use. Raises StateError and OSError.
    """

    def __init__(self, path: Path, header: SlotHeader) -> None:
        with map_slot(path, header) as data:
            self.part = view_slot(header, data).own
        if xxhash.xxh3_64_intdigest(self.part.text) != header.own_xxh3:
            raise StateError(f"{self.part.name}: its description does not match its checksum")
        # The arrays are stored as a safetensors file. Verify its header, which says where each
        # array is. The header's length comes first, so verify that before we use it.
        header_bytes = int.from_bytes(self._read_verified(0, _LENGTH_BYTES), "little")
        self._read_verified(0, _LENGTH_BYTES + header_bytes)

    def read(self, path: str, start: int, size: int) -> memoryview:
        """Return ``size`` verified bytes of the array ``path``, from its byte ``start`` on."""
        array_start, array_bytes = self.part.places.get(path, (0, -1))  # -1 fails the check
        if not 0 <= start <= start + size <= array_bytes:
            raise StateError(f"{self.part.name}: {path} has no bytes {start} to {start + size}")
        return self._read_verified(array_start + start, size)

    def _read_verified(self, start: int, size: int) -> memoryview:
        if not self.part.is_range_valid(start, size):
            raise StateError(f"{self.part.name}: a block does not match its checksum")
        return self.part.image[start : start + size]


def _build_error_frame(error: Exception) -> bytes:
    text = str(error).encode(errors="replace")
    return frame_header(text, is_error=True) + text


class _OldRankLocation(NamedTuple):
    """The node that keeps an old rank, and that rank's summary, ready to be sent on."""

    holder: PeerAddress
    summary_frame: bytes


class PieceRelay:
    """Gets pieces from the ``holders`` for this node's ranks, until ``close``. Raises OSError.

    Its threads call ``on_piece`` after each one.
    """

    def __init__(
        self,
        shm: Path,
        holders: Sequence[PeerAddress],
        world_size: int,
        on_piece: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_piece = on_piece
        # Shuffled, or all nodes would ask the same one at once.
        self._holders = random.sample(holders, len(holders))
        self._world_size = world_size
        self._locations: dict[ReshardCopies, dict[int, _OldRankLocation]] = {}  # by old rank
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
                    connection, _ = self._listener.accept()
                    threading.Thread(
                        target=self._answer_rank, args=(connection,), daemon=True
                    ).start()
                except OSError:  # closed, or too many open files
                    self._closed.wait(RETRY_S)

    def _answer_rank(self, connection: socket.socket) -> None:
        """Read a rank's request, one line of JSON, and send a frame for each piece or an error."""
        with (
            connection,
            connection.makefile("rb") as stream,
            contextlib.suppress(OSError, ValueError),
        ):
            folder, pieces = json.loads(stream.readline())
            try:
                for frame in self._stream_frames(
                    ReshardCopies(folder, self._world_size), [tuple(piece) for piece in pieces]
                ):
                    connection.sendall(frame, socket.MSG_NOSIGNAL)
                    self._on_piece()
            except StateError as error:
                connection.sendall(_build_error_frame(error), socket.MSG_NOSIGNAL)

    def _stream_frames(
        self, copies: ReshardCopies, pieces: Sequence[PieceRange]
    ) -> Iterator[bytes | memoryview]:
        """Yield the frames of the pieces in their order, each from the node that keeps its rank.

        The first call asks all holders which old ranks they keep, and caches their summaries.
        """
        with self._lock:
            if copies not in self._locations:
                self._locations[copies] = {
                    rank: _OldRankLocation(holder, frame)
                    for holder in self._holders
                    for rank, frame in self._ask_with_retries(
                        partial(_fetch_summaries, copies), holder
                    )
                }
        locations = self._locations[copies]
        missing = [rank for rank, *_ in pieces if rank not in locations]
        if missing:
            raise StateError(f"no node has the state of rank {missing[0]}")

        def find_holder(piece: PieceRange) -> PeerAddress | None:
            """Return the node to ask for a piece, or None for a summary, which is cached."""
            rank, *array_range = piece
            return None if tuple(array_range) == SUMMARY else locations[rank].holder

        for holder, run in groupby(pieces, find_holder):
            if holder is None:
                yield b"".join(locations[rank].summary_frame for rank, *_ in run)
            else:
                yield from self._ask_with_retries(
                    partial(_fetch_frames, copies, deque(run)), holder
                )

    def _ask_with_retries[T](
        self, ask: Callable[[PeerChannel], Iterator[T]], holder: PeerAddress
    ) -> Iterator[T]:
        """Connect to the holder and yield from ``ask``. Retry for UNREACHABLE_S if that breaks.

        If the holder's node is lost, the ranks should end for that reason, and not take the blame.
        """
        deadline = None
        while True:
            try:
                with contextlib.closing(PeerChannel.open(holder)) as channel:
                    yield from ask(channel)
                return
            except ConnectionError as error:
                deadline = deadline or time.monotonic() + UNREACHABLE_S
                if time.monotonic() > deadline or self._closed.wait(RETRY_S):
                    raise StateError(
                        f"the node at {holder.host} cannot be reached: {error}"
                    ) from error


def _fetch_summaries(copies: ReshardCopies, channel: PeerChannel) -> Iterator[tuple[int, bytes]]:
    """Yield each old rank that a node keeps, with the frame of its summary."""
    channel.send(copies)
    ranks = channel.receive(HeldRanks).ranks
    frames = _fetch_frames(copies, deque((rank, *SUMMARY) for rank in ranks), channel)
    yield from zip(ranks, map(bytes, frames), strict=True)


def _fetch_frames(
    copies: ReshardCopies, remaining: deque[PieceRange], channel: PeerChannel
) -> Iterator[memoryview]:
    """Request the ``remaining`` pieces, and yield the frame of each: its header and its data.

    Each piece is removed once it has arrived, so a retry continues with the next. All frames share
    one buffer. Raises StateError if the holder reports an error.
    """
    channel.send(ReadPieces(copies, tuple(remaining)))
    buffer = memoryview(bytearray(FRAME.size))
    while remaining:
        header = channel.receive_bytes(FRAME.size)
        is_error, size, _ = FRAME.unpack(header)
        if FRAME.size + size > len(buffer):
            buffer = memoryview(bytearray(FRAME.size + size))
        buffer[: FRAME.size] = header
        data = buffer[FRAME.size : FRAME.size + size]
        channel.receive_into(data)
        if is_error:
            raise StateError(bytes(data).decode(errors="replace"))
        remaining.popleft()
        yield buffer[: FRAME.size + size]
