"""Keeps other networks away from a framework's server that listens on every address and has no
setting for it.
"""

from __future__ import annotations

import ctypes
import socket
import struct
import sys
from ipaddress import ip_address

from keepstep.system.tcp_sockets import is_listening, iter_own_sockets

# Classic BPF, as in the kernel's Documentation/networking/filter.rst.
_SO_ATTACH_FILTER = 26
_LOAD_WORD = 0x20
_SHIFT_RIGHT = 0x74
_JUMP_IF_EQUAL = 0x15
_RETURN = 0x06
_IP_HEADER = 0xFFF00000  # SKF_NET_OFF
_DESTINATION_OFFSET = {4: 16, 6: 24}  # by IP version
_ACCEPT = 0xFFFFFFFF
_DROP = 0


def listen_only_at(address: str) -> None:
    """Make this process's listeners at "ip:port" answer only at that address and on loopback.

    Prints a warning if the kernel refuses.
    """
    host, _, port = address.rpartition(":")
    try:
        for sock in iter_own_sockets():
            if is_listening(sock) and sock.getsockname()[1] == int(port):  # (host, port, ...)
                _restrict(sock, host.strip("[]"))
    except (OSError, ValueError) as error:
        print(
            f"keepstep: port {port} has no login and stays open to all networks ({error}). "
            "Close it with a firewall",
            file=sys.stderr,
        )


def _restrict(listener: socket.socket, host: str) -> None:
    """Make a socket drop all packets that are not addressed to ``host`` or to loopback."""
    if host == "localhost" or ip_address(host).is_loopback:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        return
    # Use a packet filter. Binding to the address's interface would also lock out the framework's
    # own calls to localhost.
    program = [
        *_accept_destination(host),
        *_accept_destination("127.0.0.1"),
        *_accept_destination("::1"),
        _encode(_RETURN, _DROP),
    ]
    buffer = ctypes.create_string_buffer(b"".join(program))
    listener.setsockopt(
        socket.SOL_SOCKET,
        _SO_ATTACH_FILTER,
        struct.pack("HP", len(program), ctypes.addressof(buffer)),
    )


def _accept_destination(host: str) -> list[bytes]:
    """Return instructions that accept a packet for ``host``.

    Any other packet goes on to the instruction after them.
    """
    address = ip_address(host)
    # Build it from the end, so that each check knows how many instructions to skip on a mismatch.
    program = [_encode(_RETURN, _ACCEPT)]
    for index, (word,) in enumerate(struct.iter_unpack("!I", address.packed)):
        load = _encode(_LOAD_WORD, _IP_HEADER + _DESTINATION_OFFSET[address.version] + 4 * index)
        program = [load, _encode(_JUMP_IF_EQUAL, word, else_skip=len(program)), *program]
    # The IP version is in the top 4 bits of the header's first word.
    load_version = [_encode(_LOAD_WORD, _IP_HEADER), _encode(_SHIFT_RIGHT, 28)]
    return [
        *load_version,
        _encode(_JUMP_IF_EQUAL, address.version, else_skip=len(program)),
        *program,
    ]


def _encode(operation: int, operand: int, else_skip: int = 0) -> bytes:
    """Return one BPF instruction (``struct sock_filter``).

    A jump continues with the next instruction if it matches, and else skips ``else_skip`` of them.
    """
    return struct.pack("HBBI", operation, 0, else_skip, operand)
