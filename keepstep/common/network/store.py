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

KEPT = 64  # values; together they fit into a socket's buffer, so sending never waits
MAX_BYTES = 1 << 16
ANSWER_S = 1.0  # the longest that a step waits for rank 0
# Without questions after a timeout, so that a blocked port does not slow down every step.
PAUSE_S = 30.0


def open_store(environment: RankConfig) -> KeyValueStore | None:
    """Return this rank's side of the store, or None if it runs alone or without KeepStep.

    Raises OSError if the port is taken.
    """
    if environment.master is None or environment.place.world_size == 1:
        return None
    return (
        ServedStore(environment.master)
        if environment.place.rank == 0
        else RemoteStore(environment.master)
    )


class ServedStore:
    """Rank 0's side of the store. A thread serves the values until the process ends."""

    def __init__(self, address: tuple[str, int]) -> None:
        self._lines: list[bytes] = []
        self.listener = socket.create_server(
            address, family=address_family(address[0]), backlog=socket.SOMAXCONN
        )
        threading.Thread(target=self._serve, name="keepstep-store", daemon=True).start()

    def set(self, key: str, value: str) -> None:
        self._lines = [f"{key}={value}".encode(), *self._lines[: KEPT - 1]]

    def compare_set(self, key: str, expected: str, desired: str) -> bytes:
        """Return the value, or ``expected`` if there is none."""
        return _find(self._lines, key) or expected.encode()

    def _serve(self) -> None:
        # Signals must wake the main thread.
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
        self._ask_at = 0.0

    def set(self, key: str, value: str) -> None:
        raise TypeError("only rank 0 writes to the store")

    def compare_set(self, key: str, expected: str, desired: str) -> bytes:
        """Return the value, or ``expected`` if there is none or rank 0 does not answer."""
        return _find(self._fetch(), key) or expected.encode()

    def _fetch(self) -> list[bytes]:
        begun = time.monotonic()
        if begun < self._ask_at:
            return []
        with (
            contextlib.suppress(OSError),
            socket.create_connection(self._address, ANSWER_S) as line,
            line.makefile("rb") as answer,
        ):
            return answer.read(MAX_BYTES).splitlines()
        if time.monotonic() - begun >= ANSWER_S:
            self._ask_at = begun + PAUSE_S
        return []


def _find(lines: list[bytes], key: str) -> bytes | None:
    prefix = f"{key}=".encode()
    return next((line.removeprefix(prefix) for line in lines if line.startswith(prefix)), None)
