"""Keeps other machines away from a framework's server that listens on every address and has no setting for it."""

from __future__ import annotations

import contextlib
import os
import socket


def keep_local(address: str) -> None:
    """If "host:port" is a loopback address, tie this process's listeners at that port to the loopback interface.

    Does nothing before Linux 5.7, where only root may do that."""
    host, _, port = address.rpartition(":")
    if not host.startswith(("127.", "[::1]")):
        return
    for name in os.listdir("/proc/self/fd"):
        # Closing a copy of a file's descriptor would release the process's locks on it, so copy only sockets.
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                _tie(int(name), int(port))


def _tie(descriptor: int, port: int) -> None:
    with socket.socket(fileno=os.dup(descriptor)) as found:
        listens = found.family in (socket.AF_INET, socket.AF_INET6) and found.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
        if listens and found.getsockname()[1] == port:
            found.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
