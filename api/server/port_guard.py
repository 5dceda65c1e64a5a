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


def bind_beside_guards(listener: socket.socket, address: tuple[object, ...]) -> None:
    """Bind to a port that is free or only guarded. Raises OSError."""
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, os.geteuid() == 0)
    listener.bind(address)
    refuse_other_listeners(listener)


def refuse_other_listeners(listener: socket.socket) -> None:
    """Raise OSError if another socket listens at this one's address.

    With SO_REUSEPORT, the kernel would split the clients between them.
    """
    if not listener.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT):
        return
    host, port = listener.getsockname()[:2]
    listening_addresses = [
        one.laddr for one in psutil.net_connections("tcp") if one.status == psutil.CONN_LISTEN
    ]
    hosts = [address.ip for address in listening_addresses if address and address.port == port]
    overlapping = [other for other in hosts if other == host or WILDCARDS & {other, host}]
    # If our own socket already listens, it is in that list too.
    is_listening = listener.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
    own_count = 1 if is_listening else 0
    if len(overlapping) > own_count:
        raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))


@contextmanager
def guard_port(listener: socket.socket) -> Iterator[list[int]]:
    """As root, guard the listener's port at its address and those of ``localhost``.

    Yield the guards' descriptors.
    """
    listener_host, port = listener.getsockname()[:2]
    hosts = []
    if os.geteuid() == 0:
        # A client of ``localhost`` may try IPv4 or IPv6, so guard both.
        ipv6_host = "::" if listener_host in WILDCARDS else "::1"
        hosts = [listener_host, "127.0.0.1", ipv6_host]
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


def _bind_guard(guard: socket.socket, address: tuple[str, int]) -> None:
    """Bind a guard so that only sockets of our own user can share its port. Raises OSError."""
    # Bind even to an address that this machine lacks. Many containers have no ::1, but a job could
    # still listen at the wildcard address ::.
    guard.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, True)
    guard.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, True)
    try:
        # Try without SO_REUSEADDR first. If all sockets of a port have bound with that option, the
        # kernel may let later ones bind without checking for a conflict.
        guard.bind(address)
    except OSError:
        # Closed connections of another program may still hold the port. Use the option just for
        # this bind, because it would also let other users bind there.
        guard.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, True)
        guard.bind(address)
        guard.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, False)
