"""Sends a rank's own state to the next node after each snapshot, so that losing a node costs no step.

With data parallelism, other nodes already have the model and the optimizer. They lack only a few kilobytes: random generators, the data
position and buffers. The rank sends these itself, because its agent would be too late for short steps.

The stream is the inbox's token, then for each snapshot its header, own arrays and own description. ``workers.state.inbox`` reads it.
"""

from __future__ import annotations

import select
import socket
import time
from dataclasses import dataclass, field

from keepstep.protocol.report import Identifier

MAX_BYTES = 4 << 20  # larger own state, such as shards, is protected by parity
SEND_S = 0.05  # the longest that a step waits for the network
RECONNECT_S = 5.0


@dataclass(frozen=True)
class InboxAddress:
    """The address of an agent's port. It accepts only callers that know ``token``."""

    host: Identifier
    port: int
    token: Identifier = field(repr=False)

    def connect(self) -> socket.socket:
        """Return a non-blocking socket that has begun to connect. Raises OSError."""
        connection = socket.socket(family_of(self.host))
        connection.setblocking(False)
        connection.connect_ex((self.host, self.port))
        return connection


def family_of(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


class Neighbor:
    """The connection to the next node. If that node is slow or gone, it misses snapshots, and training continues."""

    def __init__(self, address: InboxAddress) -> None:
        self._address = address
        self._socket: socket.socket | None = None
        self._unsent = memoryview(b"")
        self._connect_at = 0.0

    def send(self, message: bytes) -> None:
        """Send one snapshot's own state, unless the previous one is still on its way."""
        try:
            if self._socket is None:
                if time.monotonic() < self._connect_at:
                    return
                self._socket = self._address.connect()
                self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                message = self._address.token.encode() + message
            elif not self._flush(self._socket, 0.0):
                return
            self._unsent = memoryview(message)
            self._flush(self._socket, SEND_S)
        except OSError:
            if self._socket is not None:
                self._socket.close()
            self._socket, self._connect_at = None, time.monotonic() + RECONNECT_S

    def _flush(self, connection: socket.socket, limit_s: float) -> bool:
        """Return whether the kernel took all unsent bytes within ``limit_s`` seconds."""
        deadline = time.monotonic() + limit_s
        while self._unsent:
            try:
                self._unsent = self._unsent[connection.send(self._unsent, socket.MSG_NOSIGNAL) :]
            except BlockingIOError:
                writable = select.poll()
                writable.register(connection, select.POLLOUT)
                left_s = deadline - time.monotonic()
                if left_s <= 0 or not writable.poll(left_s * 1000):
                    return False
        return True
