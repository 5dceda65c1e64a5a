"""Carries many TCP connections over one pair of byte streams, for `keepstep port-forward`.

The client and the job's node each have a ``Tunnel``. What one gives in ``take`` must reach the
other's ``feed``, complete and in order. The bytes are frames: a header, and then a payload.

A connection sends only a few batches of frames ahead of its reader. So a reader that pauses fills
no memory, and delays no other connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import socket
import struct
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from enum import IntEnum

Connect = Callable[[], Awaitable[tuple[asyncio.StreamReader, asyncio.StreamWriter]]]
MAX_CONNECTIONS = 100  # each can hold about 1 MiB
FRAME_BYTES = 32 * 1024
BATCH_FRAMES = 8
BATCHES_AHEAD = 2
_HEADER = struct.Struct("!BIH")  # kind, number of the connection, bytes of payload


class _FrameKind(IntEnum):
    OPEN = 1
    DATA = 2  # without a payload: the sender has no more data
    CREDIT = 3  # the reader has taken a batch
    ABORT = 4  # a payload says why the node could not connect


@dataclass
class _Connection:
    relay: asyncio.Task[None]
    inbox: asyncio.Queue[bytes] = field(
        default_factory=lambda: asyncio.Queue(BATCHES_AHEAD * BATCH_FRAMES)
    )
    credit: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(BATCHES_AHEAD))


class Tunnel:
    """One end of a tunnel. Use it only in its event loop.

    ``connect``: on the node, opens the socket for a new connection, or raises OSError.
    ``report``: in the client, gets the text of that error.
    """

    def __init__(
        self, connect: Connect | None = None, report: Callable[[str], None] | None = None
    ) -> None:
        self._connect = connect
        self._report = report
        self._connections: dict[int, _Connection] = {}
        self._numbers = itertools.count()
        self._incoming = bytearray()
        self._outgoing = bytearray()
        self._has_outgoing = asyncio.Event()

    def forward(self, accepted: socket.socket) -> None:
        """Connect a socket of the client to a new one on the node. The tunnel closes it."""
        number = next(self._numbers)
        self._send(_FrameKind.OPEN, number)
        self._start_relay(number, lambda: asyncio.open_connection(sock=accepted))

    async def take(self, max_bytes: int, wait_s: float) -> bytes:
        """Return the next bytes for the other end; none if there are none within ``wait_s``."""
        if not self._outgoing:
            self._has_outgoing.clear()
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._has_outgoing.wait(), wait_s)
        data = bytes(self._outgoing[:max_bytes])
        del self._outgoing[:max_bytes]
        return data

    def feed(self, data: bytes) -> None:
        """Accept the next bytes from the other end. They may end within a frame."""
        self._incoming += data
        while len(self._incoming) >= _HEADER.size:
            kind, number, size = _HEADER.unpack_from(self._incoming)
            end = _HEADER.size + size
            if len(self._incoming) < end:
                return
            self._handle_frame(kind, number, bytes(self._incoming[_HEADER.size : end]))
            del self._incoming[:end]

    def close(self) -> None:
        """Cut all connections."""
        for connection in self._connections.values():
            connection.relay.cancel()

    def _handle_frame(self, kind: int, number: int, payload: bytes) -> None:
        connection = self._connections.get(number)
        if connection is None:  # it is new, or has ended on this side
            if kind == _FrameKind.OPEN and len(self._connections) >= MAX_CONNECTIONS:
                self._send(
                    _FrameKind.ABORT,
                    number,
                    b"%d connections are open; close some" % MAX_CONNECTIONS,
                )
            elif kind == _FrameKind.OPEN and self._connect:
                self._start_relay(number, self._connect)
        elif kind == _FrameKind.DATA:
            connection.inbox.put_nowait(payload)
        elif kind == _FrameKind.CREDIT:
            connection.credit.release()
        else:
            connection.relay.cancel()
            if payload and self._report:
                self._report(payload.decode(errors="replace"))

    def _send(self, kind: _FrameKind, number: int, payload: bytes = b"") -> None:
        self._outgoing += _HEADER.pack(kind, number, len(payload)) + payload
        self._has_outgoing.set()

    def _start_relay(self, number: int, connect: Connect) -> None:
        relay = asyncio.create_task(self._relay(number, connect))
        relay.add_done_callback(lambda _: self._connections.pop(number))
        self._connections[number] = _Connection(relay)

    async def _relay(self, number: int, connect: Connect) -> None:
        """Open a socket, and copy in both directions until both have ended or one fails."""
        try:
            reader, writer = await connect()
        except (OSError, RuntimeError) as error:  # RuntimeError: the job has no thread left
            self._send(_FrameKind.ABORT, number, str(error).encode())
            return
        copies = (
            asyncio.create_task(self._copy_from_socket(number, reader)),
            asyncio.create_task(self._copy_to_socket(number, writer)),
        )
        try:
            await asyncio.gather(*copies)
        except (OSError, RuntimeError):  # uvloop raises RuntimeError for a closed socket
            self._send(_FrameKind.ABORT, number)
        finally:
            for copy in copies:
                copy.cancel()
            writer.close()

    async def _copy_from_socket(self, number: int, reader: asyncio.StreamReader) -> None:
        while True:
            await self._connections[number].credit.acquire()
            for _ in range(BATCH_FRAMES):
                data = await reader.read(FRAME_BYTES)
                self._send(_FrameKind.DATA, number, data)
                if not data:
                    return

    async def _copy_to_socket(self, number: int, writer: asyncio.StreamWriter) -> None:
        while True:
            for _ in range(BATCH_FRAMES):
                data = await self._connections[number].inbox.get()
                if not data:
                    writer.write_eof()
                    return
                writer.write(data)
                await writer.drain()
            self._send(_FrameKind.CREDIT, number)
