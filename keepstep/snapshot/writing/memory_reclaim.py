"""Takes memory back from the copy holders on this machine, before a job does without it.

A *copy holder* keeps the snapshots of another machine's job in this machine's memory. The protocol:

    job: the bytes that it wants free
    -> holder: closes the connection, at once if that many are free, or else when its copy is gone

Holders listen on abstract sockets, which other Unix users and containers can reach, and which leave
nothing behind.

A fixed budget for copies would not do: the server cannot know how much of /dev/shm a job will use.
"""

from __future__ import annotations

import contextlib
import selectors
import socket
import struct
import time
from pathlib import Path

from keepstep.system.free_memory import free_bytes

ADDRESSES = tuple(f"\0keepstep-copy-holder-{number}" for number in range(64))
REQUEST = struct.Struct("<d")
WAIT_S = 10.0  # a longer pause could count as a hang
POLL_S = 0.02
# All waits in this time share WAIT_S, so that a frozen or false holder cannot slow each step.
WINDOW_S = 600.0

_waits: list[tuple[float, float]] = []  # start and duration


def reclaim_memory(shm: Path, wanted: float) -> int:
    """Ask the copy holders for memory if fewer than ``wanted`` bytes are free.

    Return ``free_bytes`` afterward. Raises OSError.
    """
    free = free_bytes(shm)
    if free >= wanted:
        return free
    with contextlib.ExitStack() as stack, selectors.DefaultSelector() as holders:
        # Try every address that a holder may listen on. Most of them have none.
        for address in ADDRESSES:
            with contextlib.suppress(OSError):
                holder = stack.enter_context(socket.socket(socket.AF_UNIX))
                holder.setblocking(False)
                holder.connect(address)
                holder.send(REQUEST.pack(wanted), socket.MSG_NOSIGNAL)
                holders.register(holder, selectors.EVENT_READ)
        if holders.get_map():
            _await_free_bytes(shm, wanted, holders)
    return free_bytes(shm)


def _await_free_bytes(shm: Path, wanted: float, holders: selectors.BaseSelector) -> None:
    """Wait until enough bytes are free, all holders have answered, or our time to wait is spent."""
    begun = time.monotonic()
    # All recent waits share WAIT_S, so that a stuck holder cannot slow down every step.
    _waits[:] = [(start, seconds) for start, seconds in _waits if start > begun - WINDOW_S]
    deadline = begun + WAIT_S - sum(seconds for _, seconds in _waits)
    if deadline <= begun:
        return
    while holders.get_map() and free_bytes(shm) < wanted and time.monotonic() < deadline:
        for key, _ in holders.select(POLL_S):
            holders.unregister(key.fileobj)
    _waits.append((begun, time.monotonic() - begun))


def listen_for_jobs() -> socket.socket:
    """Return a holder's socket. Raises OSError."""
    listener = socket.socket(socket.AF_UNIX)
    for address in ADDRESSES:
        with contextlib.suppress(OSError):
            listener.bind(address)
            listener.listen()
            return listener
    listener.close()
    raise OSError("all sockets for copy holders are taken; `ss -xlp` on that node shows by whom")
