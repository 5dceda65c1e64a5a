"""Asks the kernel about TCP sockets on this machine: who owns the other end of a connection, and
what is connected to a port.

Sources: sock_diag(7) for the netlink request, proc(5) for the tables.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import re
import socket
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any

IpAddress = IPv4Address | IPv6Address
TcpEndpoint = tuple[IpAddress, int]
# The kernel's numbers for these TCP states.
ESTABLISHED = 1
CLOSE_WAIT = 8
LISTEN = 10
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_NLMSG_ERROR = 2
_HEADER = struct.Struct("=IHHII")  # length, type, flags, sequence number, port id
_ANSWER = struct.Struct("=xB62xII")  # state, user id, inode


@dataclass(frozen=True)
class TcpSocket:
    """A TCP socket as the kernel reports it.

    ``user``: None if no process has it open, because it is closed or not accepted yet.
    ``inode``: identifies it among the open files of a process; 0 in the same cases.
    """

    local: TcpEndpoint
    remote: TcpEndpoint
    state: int
    user: int | None
    inode: int


def to_endpoint(name: Any) -> TcpEndpoint:
    """Convert the result of ``getsockname`` or ``getpeername``. Its host may also be packed bytes.

    An IPv4 address on an IPv6 socket becomes a plain one.
    """
    host, port, *_ = name
    if isinstance(host, str):
        host, _, _zone = host.partition("%")
    address = ip_address(host)
    return getattr(address, "ipv4_mapped", None) or address, port


def find_socket(local: TcpEndpoint, remote: TcpEndpoint) -> TcpSocket | None:
    """Return the connected socket with these ends; None if it is not on this machine."""
    if not _has_sock_diag():
        return next(
            (one for one in iter_tcp_sockets() if (one.local, one.remote) == (local, remote)), None
        )
    found = _ask_kernel(local, remote)
    # Without a match, the kernel answers with a listener at that port.
    return None if found is None or found.state == LISTEN else found


@functools.cache
def _has_sock_diag() -> bool:
    """Return whether the kernel answers sock_diag requests.

    A kernel without the module answers as if the socket did not exist, so ask for one that does.
    """
    with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", 0)) as listener:
        return _ask_kernel(to_endpoint(listener.getsockname()), (IPv4Address(0), 0)) is not None
    return False


def _ask_kernel(local: TcpEndpoint, remote: TcpEndpoint) -> TcpSocket | None:
    """Look up one socket with a netlink request. Return None if there is no such socket.

    Reading the tables in /proc would take milliseconds on a large machine. Raises OSError if the
    kernel has no sock_diag.
    """
    local_address, local_port = local
    remote_address, remote_port = remote
    family = socket.AF_INET if local_address.version == 4 else socket.AF_INET6
    # The request is a ``struct inet_diag_req_v2``.
    request = struct.pack("=BBxxI", family, socket.IPPROTO_TCP, 0xFFFFFFFF)  # in any state
    # The last two values mean: any interface, no cookie.
    request += struct.pack(
        "!HH16s16sIq", local_port, remote_port, local_address.packed, remote_address.packed, 0, -1
    )
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(
            _HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, 0, 0)
            + request
        )
        answer = kernel.recv(8192)
    _, message_type, *_ = _HEADER.unpack_from(answer)
    if message_type == _NLMSG_ERROR:
        code = -struct.unpack_from("=i", answer, _HEADER.size)[0]
        if code != errno.ENOENT:
            raise OSError(code, os.strerror(code))
        return None
    # A socket without an inode is open in no process, so its user id means nothing.
    state, user, inode = _ANSWER.unpack_from(answer, _HEADER.size)
    return TcpSocket(local, remote, state, user if inode else None, inode)


def iter_tcp_sockets() -> Iterator[TcpSocket]:
    """Yield all TCP sockets of this machine."""
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with contextlib.suppress(FileNotFoundError), open(table) as rows:
            for row in list(rows)[1:]:  # the first is the heading
                _, local, remote, state, _, _, _, user, _, inode, *_ = row.split()
                yield TcpSocket(
                    _parse_endpoint(local),
                    _parse_endpoint(remote),
                    int(state, 16),
                    int(user) if inode != "0" else None,
                    int(inode),
                )


def _parse_endpoint(text: str) -> TcpEndpoint:
    """Parse "ADDRESS:PORT" in hex from /proc/net/tcp or tcp6.

    The address is a series of 32-bit words in the machine's byte order.
    """
    address, _, port = text.partition(":")
    words = [int(address[start : start + 8], 16) for start in range(0, len(address), 8)]
    packed_address = b"".join(struct.pack("=I", word) for word in words)
    return to_endpoint((packed_address, int(port, 16)))


def iter_own_sockets() -> Iterator[socket.socket]:
    """Yield a copy of each TCP socket of this process, including those of native libraries.

    Each copy is closed when the caller asks for the next one.
    """
    for name in os.listdir("/proc/self/fd"):
        try:
            # Closing a copy of a file's descriptor would release the process's locks on it, so copy
            # only sockets.
            if not os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                continue
            # The copy shares its blocking mode with the original. If the script has set a default
            # timeout, Python would make both non-blocking. SOCK_NONBLOCK tells Python that the
            # socket is non-blocking already, so Python leaves the mode alone.
            copy = socket.socket(
                -1, socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=os.dup(int(name))
            )
        except OSError:
            continue
        with copy:
            if (
                copy.family in (socket.AF_INET, socket.AF_INET6)
                and copy.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) == socket.SOCK_STREAM
            ):
                yield copy


def is_own_address(address: IpAddress) -> bool:
    """Return whether the address belongs to this machine."""
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        # This fails for other machines, unless the operator has set ip_nonlocal_bind.
        probe.bind((str(address), 0))
        if address.version == 4 and not address.is_loopback:
            # To rule that setting out for IPv4, also require a local route. The kernel's table has
            # a line with the address, and among the lines below it "/32 host LOCAL".
            local_route = rf" {re.escape(str(address))}\n(?: +/.*\n)*? +/32 host LOCAL"
            with open("/proc/net/fib_trie") as routes:
                return re.search(local_route, routes.read()) is not None
        return True
    return False


def was_reset(sock: socket.socket) -> bool:
    """Whether the other end has aborted.

    What it sent before can still be read, but its port may belong to someone else by now.
    """
    state = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0]  # tcp_info's first byte
    return state not in (ESTABLISHED, CLOSE_WAIT)


def is_listening(sock: socket.socket) -> bool:
    return bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
