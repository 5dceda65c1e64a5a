"""Keeps other machines away from a framework's server that listens on every address and has no setting for it."""

from __future__ import annotations

import contextlib
import socket

from keepstep.rank.connections import is_listening, own_sockets


def keep_local(address: str) -> None:
    """If "host:port" is a loopback address, tie this process's listeners at that port to the loopback interface.

    Does nothing before Linux 5.7, where only root may do that."""
    host, _, port = address.rpartition(":")
    if not host.startswith(("127.", "[::1]")):
        return
    for one in own_sockets():
        with contextlib.suppress(OSError):
            if is_listening(one) and one.getsockname()[1] == int(port):
                one.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
