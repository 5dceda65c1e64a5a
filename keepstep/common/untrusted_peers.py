"""Keeps untrusted peers away from a job's ports, because frameworks have no login.

A connection from this machine must belong to the job's user. One from another machine must come
from a node of the job, where we cannot see the user. The agent lists these nodes, and the networks
that the operator trusts, in the node's shared memory. ``listen_only_at`` hides a server from other
networks if it listens on every address and has no setting for that.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
import struct
import sys
from collections.abc import Iterable, Iterator
from ipaddress import ip_address, ip_network
from pathlib import Path

from keepstep.protocol.node_files import NodeFiles, open_owned_file, write_atomically
from keepstep.protocol.notes import leave_note
from keepstep.protocol.reasons import EventReason
from keepstep.system.tcp_sockets import (
    ESTABLISHED,
    IpAddress,
    TcpEndpoint,
    find_socket,
    is_listening,
    is_own_address,
    iter_own_sockets,
    iter_tcp_sockets,
    to_endpoint,
)

TRUSTED_NETWORKS = "KEEPSTEP_TRUSTED_NETWORKS"
MAX_NOTES = 8  # per node, so that an untrusted peer with many addresses cannot flood the events


def set_trusted_peers(shm: Path, hosts: Iterable[str], networks: str) -> None:
    """Set who else may connect.

    ``hosts``: addresses of the job's other machines. ``networks``: separated by commas. Raises
    OSError.
    """
    write_atomically(
        NodeFiles(shm).trusted(), f" {' '.join(hosts)} \n{networks.replace(',', ' ')}".encode()
    )


def describe_untrusted_peer(shm: Path, local: TcpEndpoint, remote: TcpEndpoint) -> str | None:
    """Describe who has connected from ``remote`` to our endpoint ``local``.

    Return None if the peer is trusted. Return "" if it is not, but has hung up and can no longer be
    identified.
    """
    remote_address, _ = remote
    peer_socket = find_socket(remote, local)  # found only if the peer is on this machine
    if peer_socket is not None and peer_socket.user in (os.geteuid(), 0):  # root can do anything
        return None
    # ``find_socket`` misses a local socket that is bound to a network interface. So a peer also
    # counts as local if it has one of this machine's addresses.
    is_local = peer_socket is not None or is_own_address(remote_address)
    if _is_trusted(shm, remote_address, is_local=is_local):
        return None
    # The peer is not trusted. Name a local one by its user, which is None once it has closed its
    # socket. Name any other by its address, but only while it is still connected.
    if peer_socket is not None:
        return "" if peer_socket.user is None else f"user {peer_socket.user} of this machine"
    our_socket = find_socket(local, remote)
    if our_socket is not None and our_socket.state == ESTABLISHED:
        return f"the address {remote_address}, which is not a node of the job,"
    return ""


def _is_trusted(shm: Path, address: IpAddress, is_local: bool) -> bool:
    """Return whether the agent's list of hosts and networks admits ``address``.

    A whole network never admits a peer on this machine (``is_local``), who may be any user. Only an
    entry for this very address does, which a local proxy needs.
    """
    try:
        with open(NodeFiles(shm).trusted(), opener=open_owned_file) as file:
            hosts, _, networks = file.read().partition("\n")
    except OSError:
        return False
    # Each address in this line has a space on both sides, so only a whole one matches.
    if f" {address} " in hosts:
        return True
    for network in networks.split():
        # A mistyped network trusts no one, and the event about the refusal names the variable.
        with contextlib.suppress(ValueError):
            trusted = ip_network(network, strict=False)
            if address in trusted and not (is_local and trusted.num_addresses > 1):
                return True
    return False


def report_untrusted_peer(shm: Path, rank: int, who: str, port: str, outcome: str) -> None:
    """Leave a note for the job's events that an untrusted peer has connected.

    ``who`` comes from ``describe_untrusted_peer``. ``port`` names the port for people. Each pair of
    them is reported once.
    """
    if not who:
        return
    note_pattern = NodeFiles(shm).note(EventReason.STRANGER_CONNECTED, "*").name
    if len(list(shm.glob(note_pattern))) >= MAX_NOTES:
        return
    advice = (
        "Find out who that is. If the job's own traffic passes a proxy or NAT, "
        f"add its address to {TRUSTED_NETWORKS} on the nodes"
    )
    leave_note(
        shm,
        rank,
        EventReason.STRANGER_CONNECTED,
        f"{who} {port}",
        f"{who} connected to {port}. {outcome}. {advice}",
    )


@contextlib.contextmanager
def cut_untrusted_peers(port: str) -> Iterator[None]:
    """After the block, cut the connections of untrusted peers to the ports that it has opened.

    Wrap the code in which a library opens ports and meets the other ranks. ``port`` names them for
    people. If an untrusted peer has taken the place of a rank, the first collective fails, and the
    job restarts. Does nothing outside of a job.
    """
    shm = os.environ.get("KEEPSTEP_SHM")
    if not shm:
        yield
        return
    # A socket address is (host, port, ...).
    ports_before = {sock.getsockname()[1] for sock in iter_own_sockets() if is_listening(sock)}
    yield
    sockets = [
        (sock.getsockname(), _peer_address(sock), is_listening(sock)) for sock in iter_own_sockets()
    ]
    new_ports = {local[1] for local, _, listens in sockets if listens} - ports_before
    # Check each connection that one of the new ports has accepted.
    for local, remote, _ in sockets:
        if not remote or local[1] not in new_ports:
            continue
        who = describe_untrusted_peer(Path(shm), to_endpoint(local), to_endpoint(remote))
        # None means trusted. An empty text is an untrusted peer that we cannot name.
        if who is not None:
            _cut_connection(local, remote)
            rank = int(os.environ.get("KEEPSTEP_RANK", "0"))
            outcome = "KeepStep cut the connection before the rank sent any state"
            report_untrusted_peer(Path(shm), rank, who, port, outcome)


def _peer_address(sock: socket.socket) -> object:
    with contextlib.suppress(OSError):
        return sock.getpeername()
    return None


def _cut_connection(local: object, remote: object) -> None:
    for sock in iter_own_sockets():
        if (sock.getsockname(), _peer_address(sock)) == (local, remote):
            with contextlib.suppress(OSError):  # the untrusted peer has just reset it
                sock.shutdown(socket.SHUT_RDWR)


def report_untrusted_peers_at(shm: Path, ranks_by_port: dict[int, int]) -> None:
    """Report untrusted peers that are connected to the ranks' ports now.

    The agent polls this for frameworks that open their own ports. Those sockets belong to other
    processes of our user, so we can only report a peer, not cut its connection.
    """
    for connection in iter_tcp_sockets():
        if connection.state != ESTABLISHED or connection.user != os.geteuid():
            continue
        _, local_port = connection.local
        rank = ranks_by_port.get(local_port)
        if rank is None:
            continue
        who = describe_untrusted_peer(shm, connection.local, connection.remote)
        if who:
            outcome = (
                "KeepStep cannot close that port, so the stranger may have read or changed the "
                "job's state"
            )
            report_untrusted_peer(shm, rank, who, "the port of the framework's own server", outcome)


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
