"""Brings a few numbers of each rank to rank 0, in a job without a framework."""

from __future__ import annotations

import contextlib
import hmac
import json
import socket
import time

from keepstep.protocol.rank_config import RankConfig
from keepstep.snapshot.neighbor import family_of

WAIT_S = 15.0  # for ranks that start late, or for rank 0 to count the files
LINE_S, RETRY_S = 1.0, 0.05
MAX_BYTES = 1000


def gather_by_tcp(environment: RankConfig, own: list[float]) -> list[list[float]]:
    """Return the numbers of all ranks in rank 0. Return an empty list in the others, and if a rank is missing."""
    address, place, deadline = environment.master, environment.place, time.monotonic() + WAIT_S
    if address is None:
        return []
    if place.rank > 0:
        text = json.dumps([place.rank, own]).encode()
        _send(address, _signature(environment, text) + b" " + text, deadline)
        return []
    rows = {0: own}
    with contextlib.suppress(OSError), socket.create_server(address, family=family_of(address[0]), backlog=socket.SOMAXCONN) as listener:
        listener.settimeout(LINE_S)
        while len(rows) < place.world_size and time.monotonic() < deadline:
            signature, _, text = _receive(listener).partition(b" ")
            if hmac.compare_digest(signature, _signature(environment, text)):  # anyone may connect
                rows.update([json.loads(text)])
    return [*rows.values()] if len(rows) == place.world_size else []


def _signature(environment: RankConfig, text: bytes) -> bytes:
    return hmac.new(environment.store_secret.encode(), text, "sha256").hexdigest().encode()


def _send(address: tuple[str, int], message: bytes, deadline: float) -> None:
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError), socket.create_connection(address, LINE_S) as connection:
            return connection.sendall(message)
        time.sleep(RETRY_S)
    return None


def _receive(listener: socket.socket) -> bytes:
    with contextlib.suppress(OSError), listener.accept()[0] as connection:
        connection.settimeout(LINE_S)
        return connection.recv(MAX_BYTES)
    return b""
