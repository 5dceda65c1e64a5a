"""The one port on which an agent listens for the job's other nodes, and the connections to it.

First, both ends prove that they know the port's token, without sending it:

1. The caller sends its greeting and a nonce.
2. The listener sends a nonce and its proof.
3. The caller sends its proof.

Only then does the caller get a thread, and sends requests one after the other. A message is a typed
value as JSON, and raw bytes may follow it. A ``PeerChannel`` blocks, so the bytes of state move
without the GIL.
"""

import asyncio
import contextlib
import hmac
import os
import secrets
import socket
import struct
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any

from pydantic import TypeAdapter, ValidationError

from keepstep.protocol.peer_address import PeerAddress, address_family
from keepstep.state.tree import StateError
from workers.system.background import run_in_thread

GREETING = b"KEEPSTEP"
CALLER_ROLE = b"caller"
LISTENER_ROLE = b"listener"
TOKEN_DIGITS = 48
NONCE = 24  # bytes
PROOF = 32  # bytes


def sign_nonces(token: str, role: bytes, nonces: bytes) -> bytes:
    """Return the proof of one end. It is worthless for another role or connection."""
    return hmac.digest(token.encode(), role + nonces, "sha256")


def open_connection(host: str, port: int, token: str, timeout_s: float) -> socket.socket:
    """Connect to an agent's port, and do the caller's half of the handshake. Raises OSError."""
    with contextlib.ExitStack() as close_on_error:
        connection = close_on_error.enter_context(socket.create_connection((host, port), timeout_s))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        our_nonce = secrets.token_bytes(NONCE)
        connection.sendall(GREETING + our_nonce, socket.MSG_NOSIGNAL)
        with connection.makefile("rb") as stream:
            answer = stream.read(NONCE + PROOF)
        if len(answer) < NONCE + PROOF:
            raise ConnectionError("the other node closed the connection")
        nonces = our_nonce + answer[:NONCE]
        their_proof = answer[NONCE:]
        if not hmac.compare_digest(their_proof, sign_nonces(token, LISTENER_ROLE, nonces)):
            raise ConnectionError(f"port {port} of {host} does not belong to this job")
        connection.sendall(sign_nonces(token, CALLER_ROLE, nonces), socket.MSG_NOSIGNAL)
        close_on_error.pop_all()
        return connection


SILENCE_S = 30.0  # the other end counts as gone after this long without a byte
LARGEST_MESSAGE = 1 << 24
_LENGTHS = struct.Struct("<HI")  # of the class name and the body, which follow
_REFUSAL = "!"  # in place of a class name; the body says why


class PeerChannel:
    """Sends and receives messages and raw bytes on one connection.

    Every method raises ConnectionError if the other end is gone, silent or speaks nonsense.
    Then close the channel.
    """

    def __init__(self, connection: socket.socket, silence_s: float = SILENCE_S) -> None:
        self._socket = connection
        # Use the kernel's timeouts instead of Python's. Python's make the socket non-blocking, and
        # then a read with MSG_WAITALL would return before its buffer is full.
        connection.setblocking(True)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        seconds, microseconds = divmod(round(silence_s * 1e6), 10**6)
        timeout = struct.pack("ll", seconds, microseconds)  # a ``struct timeval``
        for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
            connection.setsockopt(socket.SOL_SOCKET, option, timeout)

    @classmethod
    def open(cls, address: PeerAddress, silence_s: float = SILENCE_S) -> PeerChannel:
        """Connect to the agent at ``address``."""
        with _as_connection_error():
            connection = open_connection(address.host, address.port, address.token, silence_s)
            return cls(connection, silence_s)

    def close(self) -> None:
        self._socket.close()

    def interrupt(self) -> None:
        """Make the calls of other threads fail now."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def send(self, message: Any) -> None:
        """Send a dataclass."""
        self._send(type(message).__name__, _get_type_adapter(type(message)).dump_json(message))

    def refuse(self, why: str) -> None:
        """Make the other end's ``receive`` raise StateError."""
        self._send(_REFUSAL, why.encode(errors="replace"))

    def _send(self, name: str, body: bytes) -> None:
        self.send_bytes(_LENGTHS.pack(len(name), len(body)) + name.encode() + body)

    def receive[T](self, *kinds: type[T]) -> T:
        """Return the next message, which must be one of the dataclasses ``kinds``.

        Raises StateError if the other end refused.
        """
        name_length, body_length = _LENGTHS.unpack(self.receive_bytes(_LENGTHS.size))
        if body_length > LARGEST_MESSAGE:
            raise ConnectionError(
                f"a message has {body_length} bytes, but the limit is {LARGEST_MESSAGE}"
            )
        name = self.receive_bytes(name_length).decode(errors="replace")
        body = self.receive_bytes(body_length)
        if name == _REFUSAL:
            raise StateError(body.decode(errors="replace"))
        kind_by_name = {kind.__name__: kind for kind in kinds}
        with contextlib.suppress(KeyError, ValidationError):
            message: T = _get_type_adapter(kind_by_name[name]).validate_json(body)
            return message
        raise ConnectionError(f"the message {name[:40]!r} is unexpected or invalid")

    def send_bytes(self, data: bytes | memoryview) -> None:
        with _as_connection_error():
            self._socket.sendall(data, socket.MSG_NOSIGNAL)

    def send_file(self, file: int, start: int, size: int) -> None:
        """Send bytes of an open file, without copying them through this process."""
        end = start + size
        with _as_connection_error():
            while start < end:
                count = os.sendfile(self._socket.fileno(), file, start, end - start)
                if not count:
                    raise ConnectionError("the file was truncated while it was sent")
                start += count

    def receive_bytes(self, size: int) -> bytes:
        data = bytearray(size)
        self.receive_into(memoryview(data))
        return bytes(data)

    def receive_into(self, target: memoryview) -> None:
        """Fill ``target``."""
        with _as_connection_error():
            while target:
                count = self._socket.recv_into(target, 0, socket.MSG_WAITALL)
                if not count:
                    raise ConnectionError("the other node closed the connection")
                target = target[count:]


@contextlib.contextmanager
def _as_connection_error() -> Iterator[None]:
    try:
        yield
    except ConnectionError:
        raise
    except (BlockingIOError, TimeoutError) as error:
        raise ConnectionError("the other node does not respond") from error
    except OSError as error:
        raise ConnectionError(str(error)) from error


_get_type_adapter: Callable[[Any], TypeAdapter[Any]] = cache(TypeAdapter)


TOKEN_S = 10.0  # for a new connection to prove itself
MAX_UNTRUSTED_PEERS = 256  # connections that have not done so yet; the oldest one gives way
BACKLOG = 4096  # the kernel answers the neighbors' probes even while this process is stalled
ACCEPT_PAUSE_S = 0.1  # after an error such as too many open files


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

    def handle[T](self, kind: type[T], handler: Callable[[T, PeerChannel], None]) -> None:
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
