"""Tells a job's own connections from those of untrusted peers, because frameworks have no login.

A connection from this machine must belong to the job's user. One from another machine must come
from a node of the job, where we cannot see the user. The agent lists these nodes, and the networks
that the operator trusts, in the node's shared memory.
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Iterable, Iterator
from ipaddress import ip_network
from pathlib import Path

from keepstep.protocol.node_files import NodeFiles, open_owned_file, write_atomically
from keepstep.protocol.notes import leave_note
from keepstep.reasons import EventReason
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
    """Describe who has connected from ``remote`` to our ``local``.

    None: the job itself. Empty: unknown, because the caller has hung up.
    """
    theirs = find_socket(remote, local)
    if theirs is not None and theirs.user in (os.geteuid(), 0):  # root needs no port
        return None
    # The kernel does not find a socket that is bound to a device, so the address counts too.
    if _is_trusted(shm, remote[0], is_local=theirs is not None or is_own_address(remote[0])):
        return None
    if theirs is not None:
        return "" if theirs.user is None else f"user {theirs.user} of this machine"
    ours = find_socket(local, remote)
    return (
        f"the address {remote[0]}, which is not a node of the job,"
        if ours is not None and ours.state == ESTABLISHED
        else ""
    )


def _is_trusted(shm: Path, address: IpAddress, is_local: bool) -> bool:
    """A whole network admits no user of this machine.

    Only an entry for this very address does, as a local proxy needs.
    """
    try:
        with open(NodeFiles(shm).trusted(), opener=open_owned_file) as file:
            hosts, _, networks = file.read().partition("\n")
    except OSError:
        return False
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
    """Leave a note about a result of ``describe_untrusted_peer``, once for each untrusted peer and
    ``port``, which is its name for people.
    """
    if (
        who
        and len(list(shm.glob(NodeFiles(shm).note(EventReason.STRANGER_CONNECTED, "*").name)))
        < MAX_NOTES
    ):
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
    """Let a library open ports and meet the other ranks there, then cut all connections that
    untrusted peers have made to these ports.

    If one has taken the place of a rank, the first collective fails, and the job restarts. Does
    nothing outside of a job.
    """
    shm = os.environ.get("KEEPSTEP_SHM")
    if not shm:
        yield
        return
    before = {one.getsockname()[1] for one in iter_own_sockets() if is_listening(one)}
    yield
    found = [(one.getsockname(), _peer(one), is_listening(one)) for one in iter_own_sockets()]
    opened = {local[1] for local, _, listens in found if listens} - before
    for local, remote, _ in found:
        if (
            remote
            and local[1] in opened
            and (who := describe_untrusted_peer(Path(shm), to_endpoint(local), to_endpoint(remote)))
            is not None
        ):
            _cut(local, remote)
            outcome = "KeepStep cut the connection before the rank sent any state"
            report_untrusted_peer(
                Path(shm), int(os.environ.get("KEEPSTEP_RANK", "0")), who, port, outcome
            )


def _peer(one: socket.socket) -> object:
    with contextlib.suppress(OSError):
        return one.getpeername()
    return None


def _cut(local: object, remote: object) -> None:
    for one in iter_own_sockets():
        if (one.getsockname(), _peer(one)) == (local, remote):
            with contextlib.suppress(OSError):  # the untrusted peer has just reset it
                one.shutdown(socket.SHUT_RDWR)


def report_untrusted_peers_at(shm: Path, ranks_by_port: dict[int, int]) -> None:
    """Report untrusted peers that are connected to these ports of other processes now."""
    for one in iter_tcp_sockets():
        rank = (
            ranks_by_port.get(one.local[1])
            if (one.state, one.user) == (ESTABLISHED, os.geteuid())
            else None
        )
        if rank is not None and (who := describe_untrusted_peer(shm, one.local, one.remote)):
            outcome = (
                "KeepStep cannot close that port, so the stranger may have read or changed the "
                "job's state"
            )
            report_untrusted_peer(shm, rank, who, "the port of the framework's own server", outcome)
