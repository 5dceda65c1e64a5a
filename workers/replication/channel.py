"""A connection between two agents of a job.

It blocks, so use it in a thread; the bytes of state then move without the GIL. After the
``handshake``, the caller sends requests one after the other. A message is a typed value as JSON,
and raw bytes may follow it.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any, TypeVar

from pydantic import TypeAdapter, ValidationError

from keepstep.protocol.peer_address import PeerAddress
from keepstep.state.tree import StateError
from workers.replication.handshake import open_connection

SILENCE_S = 30.0  # the other end counts as gone after this long without a byte
LARGEST_MESSAGE = 1 << 24
_LENGTHS = struct.Struct("<HI")  # of the class name and the body, which follow
_REFUSAL = "!"  # in place of a class name; the body says why

T = TypeVar("T")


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

    def receive(self, *kinds: type[T]) -> T:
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
