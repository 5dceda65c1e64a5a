"""A node's interfaces and addresses, and the ports at which its ranks meet.

Some libraries also use the ports after the given one. So each job gets a block, outside the range
for outgoing connections. While a job uses a block, it holds a Unix socket named after it, so no
other job on the machine takes the same one. The kernel frees the socket with its process, and
separates such names by network namespace, just like ports.
"""

import contextlib
import random
import socket
from ipaddress import ip_address
from pathlib import Path

import psutil

from keepstep.protocol.peer_address import address_family

LOOPBACK = "lo"
STATE_INTERFACE = "KEEPSTEP_STATE_INTERFACE"


def find_interface(address: str) -> str | None:
    """Return the network interface that has the node's address in Ray.

    Return None if there is none, so that libraries choose by host name.
    """
    if address.startswith("127."):
        return LOOPBACK
    for name, entries in psutil.net_if_addrs().items():
        if any(_strip_zone(entry.address) == address for entry in entries):
            return name
    return None


def find_interface_address(name: str) -> str | None:
    """Return the address at which other nodes reach an interface, preferably IPv4, or None."""
    addresses = [
        entry.address
        for family in (socket.AF_INET, socket.AF_INET6)
        for entry in psutil.net_if_addrs().get(name, ())
        # An address with a zone means nothing to another node.
        if entry.family == family and entry.address == _strip_zone(entry.address)
    ]
    return addresses[0] if addresses else None


def list_source_addresses(address: str) -> tuple[str, ...]:
    """Return all addresses from which this machine may connect to others.

    They include ``address``, the one that Ray knows.
    """
    active_interfaces = {
        name for name, stats in psutil.net_if_stats().items() if "up" in stats.flags.split(",")
    }
    sources = set()
    for name, entries in psutil.net_if_addrs().items():
        if name.partition(":")[0] not in active_interfaces:  # "eth0:1" is an alias of "eth0"
            continue
        for entry in entries:
            if entry.family in (socket.AF_INET, socket.AF_INET6):
                source = ip_address(_strip_zone(entry.address))
                # Skip link-local IPv6 addresses, because each container's interface adds one.
                if not (source.version == 6 and source.is_link_local):
                    sources.add(source)
    for *_, socket_address in socket.getaddrinfo(address, None):  # Ray may know a host name
        sources.add(ip_address(_strip_zone(str(socket_address[0]))))
    return tuple(sorted(str(source) for source in sources if not source.is_loopback))


def _strip_zone(address: str) -> str:
    """Remove the zone from an IPv6 address such as "fe80::1%eth0"."""
    return address.partition("%")[0]


BLOCK = 16
# Ray's workers and most servers use lower ports.
FIRST = 20_000
LAST = 65_535
OUTGOING = Path("/proc/sys/net/ipv4/ip_local_port_range")


def list_port_blocks(low: int, high: int) -> list[int]:
    """Return the first port of each block outside ``low`` to ``high``."""
    return [
        port for port in range(FIRST, LAST - BLOCK + 2, BLOCK) if port + BLOCK <= low or port > high
    ]


class PortBlock:
    """A reserved block.

    Its first port is bound but does not listen: a rank can bind it, but the kernel gives it to no
    one else.
    """

    def __init__(self, host: str) -> None:
        """Reserve a random free block. If there is none, let the kernel choose a single port."""
        self._sockets: list[socket.socket] = []
        # The kernel takes the ports of outgoing connections from this range, so blocks lie outside
        # it.
        low, high = map(int, OUTGOING.read_text().split())
        candidates = list_port_blocks(low, high)
        random.shuffle(candidates)
        for port in candidates:
            if self._try_reserve(host, port):
                self.port = port
                return
        self.port = self._bind(host, port=0)

    def _try_reserve(self, host: str, port: int) -> bool:
        """Reserve the block that begins at ``port``. Return False if any of it is in use."""
        lock = socket.socket(socket.AF_UNIX)
        self._sockets.append(lock)
        try:
            lock.bind(f"\0keepstep-port-{port}")  # fails if another job has this block
            for tested_port in reversed(range(port, port + BLOCK)):
                self._bind(host, tested_port)  # fails if another program listens there
        except OSError:
            self.free()
            return False
        # We keep the lock, and the block's first port, which we have bound last.
        for test_socket in self._sockets[1:-1]:
            test_socket.close()
        return True

    def _bind(self, host: str, port: int) -> int:
        """Bind a new socket, and return its port. With port 0, the kernel chooses one."""
        tcp_socket = socket.socket(address_family(host), socket.SOCK_STREAM)
        self._sockets.append(tcp_socket)
        tcp_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        tcp_socket.bind((host, port))
        bound_port: int = tcp_socket.getsockname()[1]
        return bound_port

    def free(self) -> None:
        for open_socket in self._sockets:
            with contextlib.suppress(OSError):
                open_socket.close()
        self._sockets.clear()


class ReservedPorts:
    """The blocks of the newest generation.

    A new generation gets other ones, and frees the previous ones.
    """

    def __init__(self) -> None:
        self._blocks: list[PortBlock] = []
        self._generation: int | None = None

    def reserve(self, generation: int, host: str, count: int) -> list[int]:
        """Return the first port of ``count`` blocks.

        Within a generation, the answer stays the same.
        """
        if not self._blocks or self._generation != generation:
            # Reserve the new blocks before we free the old ones, so that their ports differ.
            fresh = [PortBlock(host) for _ in range(count)]
            self.free()
            self._generation = generation
            self._blocks = fresh
        return [block.port for block in self._blocks]

    def free(self) -> None:
        while self._blocks:
            self._blocks.pop().free()
