"""Keeps other users, such as jobs, off the port of a root server.

Clients send their tokens to whoever listens there. A guard is a bound socket that never listens, so
the port refuses connections as a free one does. With SO_REUSEPORT, only sockets of the same user
can bind beside it. The embedded cluster holds the guards while the server is down.
"""

from __future__ import annotations

import errno
import logging
import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import psutil

log = logging.getLogger(__name__)
WILDCARDS = {"0.0.0.0", "::"}
IP_FREEBIND = 15  # Linux: bind to an address that this machine lacks


def bind_beside_guards(listener: socket.socket, place: tuple[object, ...]) -> None:
    """Bind to a port that is free or only guarded. Raises OSError."""
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, os.geteuid() == 0)
    listener.bind(place)
    refuse_other_listeners(listener)


def refuse_other_listeners(listener: socket.socket) -> None:
    """Raise OSError if another socket listens at this one's address.

    With SO_REUSEPORT, the kernel would split the clients between them.
    """
    if not listener.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT):
        return
    host, port = listener.getsockname()[:2]
    places = [
        one.laddr for one in psutil.net_connections("tcp") if one.status == psutil.CONN_LISTEN
    ]
    hosts = [place.ip for place in places if place and place.port == port]
    overlapping = [other for other in hosts if other == host or WILDCARDS & {other, host}]
    own = listener.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
    if len(overlapping) > own:
        raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))


@contextmanager
def guard_port(listener: socket.socket) -> Iterator[list[int]]:
    """As root, guard the listener's port at its address and those of ``localhost``.

    Yield the guards' descriptors.
    """
    own, port = listener.getsockname()[:2]
    hosts = (own, "127.0.0.1", "::" if own in WILDCARDS else "::1") if os.geteuid() == 0 else ()
    with ExitStack() as stack:
        guards = []
        for host in dict.fromkeys(hosts):
            try:
                guard = stack.enter_context(
                    socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
                )
                _bind_guard(guard, (host, port))
                guards.append(guard.fileno())
            except OSError as error:
                # Without IPv6, no job can listen there either.
                if error.errno != errno.EAFNOSUPPORT:
                    log.warning(
                        "cannot reserve port %d of %s, so another program may get the tokens "
                        "sent there: %s",
                        port,
                        host,
                        error,
                    )
        yield guards


def _bind_guard(guard: socket.socket, place: tuple[str, int]) -> None:
    # Many containers lack ::1, but a job could still listen at ::
    guard.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, True)
    guard.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, True)
    try:
        # If all sockets of a port bind with SO_REUSEADDR, the kernel may skip its check for later
        # ones.
        guard.bind(place)
    except OSError:
        # To pass the closed connections of an older release.
        guard.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, True)
        guard.bind(place)
        guard.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, False)
