"""The one port on which an agent listens for the job's other nodes: for their agents' requests, and
link probes.

A caller gets a thread only after it has proved that it belongs to the job.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import secrets
import socket
from collections.abc import Callable
from typing import Any, TypeVar

from keepstep.protocol.peer_address import PeerAddress, address_family
from keepstep.state.tree import StateError
from workers.replication.channel import PeerChannel
from workers.replication.handshake import (
    CALLER_ROLE,
    GREETING,
    LISTENER_ROLE,
    NONCE,
    PROOF,
    TOKEN_DIGITS,
    sign_nonces,
)
from workers.system.background import run_in_thread

TOKEN_S = 10.0  # for a new connection to prove itself
MAX_UNTRUSTED_PEERS = 256  # connections that have not done so yet; the oldest one gives way
BACKLOG = 4096  # the kernel answers the neighbors' probes even while this process is stalled
ACCEPT_PAUSE_S = 0.1  # after an error such as too many open files

T = TypeVar("T")


class PeerServer:
    """Listens on a free port of ``host``. Raises OSError."""

    def __init__(self, host: str) -> None:
        self._listener = socket.create_server(
            (host, 0), family=address_family(host), backlog=BACKLOG
        )
        self._listener.setblocking(False)
        self.address = PeerAddress(
            host, self._listener.getsockname()[1], secrets.token_hex(TOKEN_DIGITS // 2)
        )
        self._handlers: dict[type[Any], Callable[[Any, PeerChannel], None]] = {}
        self._callers: set[asyncio.Task[None]] = set()
        self._untrusted_peers: dict[socket.socket, None] = {}  # oldest first

    def handle(self, kind: type[T], handler: Callable[[T, PeerChannel], None]) -> None:
        """Answer the requests of a dataclass ``kind``, in a thread.

        Until it has sent anything, a handler may raise StateError.
        """
        self._handlers[kind] = handler

    async def serve(self) -> None:
        """Accept callers until cancelled."""
        try:
            while True:
                try:
                    connection, _ = await asyncio.get_running_loop().sock_accept(self._listener)
                except OSError:
                    # The process may be out of file descriptors. Pause, or this loop would spin.
                    await asyncio.sleep(ACCEPT_PAUSE_S)
                    continue
                task = asyncio.create_task(self._serve_one(connection))
                self._callers.add(task)
                task.add_done_callback(self._callers.discard)
                # ``sock_accept`` does not yield to the event loop while connections are queued, so
                # a flood of callers would starve the other tasks.
                await asyncio.sleep(0)
        finally:
            self._listener.close()
            for task in self._callers:
                task.cancel()

    async def _serve_one(self, connection: socket.socket) -> None:
        """Authenticate a caller, and answer it in a thread."""
        with connection, contextlib.suppress(EOFError, OSError):
            await self._authenticate_caller(connection)
            # The thread closes this duplicate, because it may outlive this task.
            channel = PeerChannel(connection.dup())
            try:
                await run_in_thread(self._answer_requests, channel)
            finally:
                # If this task is cancelled, the thread may still wait for a request. A shutdown
                # also applies to the thread's duplicate, and so ends that wait.
                with contextlib.suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)

    async def _authenticate_caller(self, connection: socket.socket) -> None:
        """Raise OSError or EOFError unless the caller proves in time that it belongs to the job.

        If too many callers have yet to do so, the oldest is cut off.
        """
        if len(self._untrusted_peers) >= MAX_UNTRUSTED_PEERS:
            oldest = next(iter(self._untrusted_peers))
            del self._untrusted_peers[oldest]
            with contextlib.suppress(OSError):
                oldest.shutdown(socket.SHUT_RDWR)
        self._untrusted_peers[connection] = None
        try:
            async with asyncio.timeout(TOKEN_S):
                await _challenge_caller(connection, self.address.token)
        finally:
            self._untrusted_peers.pop(connection, None)

    def _answer_requests(self, channel: PeerChannel) -> None:
        """Pass each request to its handler until the channel closes. A StateError is sent back."""
        with contextlib.closing(channel), contextlib.suppress(ConnectionError, StateError):
            while True:
                request = channel.receive(*self._handlers)
                try:
                    self._handlers[type(request)](request, channel)
                except StateError as error:
                    channel.refuse(str(error))


async def _challenge_caller(connection: socket.socket, token: str) -> None:
    """Do the listener's half of the handshake. Raises EOFError, OSError."""
    greeting = await _read_exactly(connection, len(GREETING))
    if greeting == GREETING:  # each side signs both nonces with the job's token
        our_nonce = secrets.token_bytes(NONCE)
        nonces = await _read_exactly(connection, NONCE) + our_nonce
        await asyncio.get_running_loop().sock_sendall(
            connection, our_nonce + sign_nonces(token, LISTENER_ROLE, nonces)
        )
        proof = await _read_exactly(connection, PROOF)
        if hmac.compare_digest(proof, sign_nonces(token, CALLER_ROLE, nonces)):
            return
    raise PermissionError("the caller does not belong to this job")


async def _read_exactly(connection: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        more = await asyncio.get_running_loop().sock_recv(connection, size - len(data))
        if not more:
            raise EOFError
        data += more
    return data
