"""Sends a rank's own part of each snapshot to the next node, so that a lost node costs no step.

With data parallelism, other nodes already have the model and the optimizer. They lack only a few
kilobytes: random generators, the data position and buffers. The rank sends these itself, because
its agent would be too late for short steps.

After the ``handshake``, the stream has each snapshot's header, own arrays and own description.
``workers.replication.inbox`` reads it.
"""

from __future__ import annotations

import select
import socket
import threading
import time
from collections import deque

from keepstep.protocol.peer_address import PeerAddress
from keepstep.snapshot.writing.handshake import RANK_GREETING, open_connection

MAX_BYTES = 4 << 20  # larger own state, such as shards, is protected by parity
SEND_S = 0.05  # the longest that a step waits for the network
RECONNECT_S = 5.0
HANDSHAKE_S = 30.0
BACKLOG = 3  # the newest snapshots wait for the handshake, as many as the inbox keeps


class NeighborSender:
    """The connection to the next node.

    If that node is slow or gone, it misses snapshots, and training continues.
    """

    def __init__(self, address: PeerAddress) -> None:
        self._address = address
        self._socket: socket.socket | None = None
        self._unsent = memoryview(b"")
        self._connect_at = 0.0  # the earliest monotonic time for the next try to connect
        self._backlog: deque[bytes] = deque(maxlen=BACKLOG)  # not empty while a thread connects
        self._lock = threading.Lock()

    def send(self, message: bytes) -> None:
        """Send one snapshot's own state, unless the previous one is still on its way.

        Without a connection, the message waits in the backlog, and the first such message starts a
        thread that connects. For a while after a failure, messages are dropped.
        """
        with self._lock:
            if self._socket is not None:
                self._send_message(self._socket, message)
            elif time.monotonic() >= self._connect_at:
                is_connecting = bool(self._backlog)
                self._backlog.append(message)
                if not is_connecting:
                    self._start_connecting()

    def _start_connecting(self) -> None:
        try:
            threading.Thread(target=self._connect, name="keepstep-neighbor", daemon=True).start()
        except RuntimeError:  # the process is at its limit of threads or memory
            self._disconnect()

    def _connect(self) -> None:
        """Do the handshake, which no step should wait for, and send the backlog."""
        address = self._address
        try:
            connection = open_connection(
                address.host, address.port, address.token, RANK_GREETING, HANDSHAKE_S
            )
        except OSError:
            with self._lock:
                self._disconnect()
            return
        connection.setblocking(False)
        with self._lock:
            self._socket = connection
            self._send_message(connection, b"".join(self._backlog))
            self._backlog.clear()

    def _send_message(self, connection: socket.socket, message: bytes) -> None:
        """Finish the previous message, and begin this one. Drop it if the previous one is stuck."""
        try:
            if self._flush(connection, 0.0):
                self._unsent = memoryview(message)
                self._flush(connection, SEND_S)
        except OSError:
            connection.close()
            self._disconnect()

    def _disconnect(self) -> None:
        self._socket = None
        self._unsent = memoryview(b"")
        self._backlog.clear()
        self._connect_at = time.monotonic() + RECONNECT_S

    def _flush(self, connection: socket.socket, limit_s: float) -> bool:
        """Return whether the kernel took all unsent bytes within ``limit_s`` seconds."""
        deadline = time.monotonic() + limit_s
        while self._unsent:
            try:
                sent_bytes = connection.send(self._unsent, socket.MSG_NOSIGNAL)
                self._unsent = self._unsent[sent_bytes:]
            except BlockingIOError:
                writable = select.poll()
                writable.register(connection, select.POLLOUT)
                left_s = deadline - time.monotonic()
                if left_s <= 0 or not writable.poll(left_s * 1000):
                    return False
        return True
