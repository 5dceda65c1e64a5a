"""A store for ``agreement`` that needs no framework.

Only rank 0 writes. It sends its newest values to anyone who connects, and reads nothing from them.
So the port needs no login: an untrusted peer learns a few step numbers and can change nothing.
"""

from __future__ import annotations

import contextlib
import signal
import socket
import threading
import time

from keepstep.common.network.agreement import KeyValueStore
from keepstep.protocol.peer_address import address_family
from keepstep.protocol.rank_config import RankConfig

MAX_KEPT_VALUES = 64  # together they fit into a socket's buffer, so sending never waits
MAX_BYTES = 1 << 16
ANSWER_S = 1.0  # the longest that a step waits for rank 0
# After a timeout, a rank stops asking for so long. So a blocked port does not slow down every step.
PAUSE_S = 30.0


def open_store(config: RankConfig) -> KeyValueStore | None:
    """Return this rank's side of the store, or None if it runs alone or without KeepStep.

    Raises OSError if the port is taken.
    """
    if config.master is None or config.position.world_size == 1:
        return None
    return ServedStore(config.master) if config.position.rank == 0 else RemoteStore(config.master)


class ServedStore:
    """Rank 0's side of the store. A thread serves the values until the process ends."""

    def __init__(self, address: tuple[str, int]) -> None:
        self._lines: list[bytes] = []  # "key=value", newest first
        self.listener = socket.create_server(
            address, family=address_family(address[0]), backlog=socket.SOMAXCONN
        )
        threading.Thread(target=self._serve, name="keepstep-store", daemon=True).start()

    def set(self, key: str, value: str) -> None:
        self._lines = [f"{key}={value}".encode(), *self._lines[: MAX_KEPT_VALUES - 1]]

    def compare_set(self, key: str, expected: str, desired: str) -> bytes:
        """Return the value, or ``expected`` if there is none."""
        return _find_value(self._lines, key) or expected.encode()

    def _serve(self) -> None:
        """Send all values to each client that connects, until the listener is closed."""
        # Block signals in this thread, because they must wake the main thread.
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        while self.listener.fileno() >= 0:
            try:
                with self.listener.accept()[0] as connection:
                    connection.send(
                        b"\n".join(self._lines), socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL
                    )
            except OSError:
                time.sleep(0.01)  # the process may be out of file descriptors


class RemoteStore:
    """Reads rank 0's store from another rank."""

    def __init__(self, address: tuple[str, int]) -> None:
        self._address = address
        self._paused_until = 0.0

    def set(self, key: str, value: str) -> None:
        raise TypeError("only rank 0 writes to the store")

    def compare_set(self, key: str, expected: str, desired: str) -> bytes:
        """Return the value, or ``expected`` if there is none or rank 0 does not answer."""
        return _find_value(self._fetch(), key) or expected.encode()

    def _fetch(self) -> list[bytes]:
        """Return rank 0's "key=value" lines, or none if it does not answer."""
        started_at = time.monotonic()
        if started_at < self._paused_until:
            return []
        with (
            contextlib.suppress(OSError),
            socket.create_connection(self._address, ANSWER_S) as connection,
            connection.makefile("rb") as answer,
        ):
            return answer.read(MAX_BYTES).splitlines()
        # The request has failed. After a timeout, stop asking for a while, so that a blocked port
        # does not slow down every step.
        if time.monotonic() - started_at >= ANSWER_S:
            self._paused_until = started_at + PAUSE_S
        return []


def _find_value(lines: list[bytes], key: str) -> bytes | None:
    prefix = f"{key}=".encode()
    return next((line.removeprefix(prefix) for line in lines if line.startswith(prefix)), None)
