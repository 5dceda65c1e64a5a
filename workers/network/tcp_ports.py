"""Reserve the ports at which the ranks of a generation meet.

Some libraries also use the ports after the given one. So each job gets a block, outside the range
for outgoing connections. While a job uses a block, it holds a Unix socket named after it, so no
other job on the machine takes the same one. The kernel frees the socket with its process, and
separates such names by network namespace, just like ports.
"""

from __future__ import annotations

import contextlib
import random
import socket
from pathlib import Path

from keepstep.protocol.peer_address import address_family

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
        low, high = map(int, OUTGOING.read_text().split())
        free = list_port_blocks(low, high)
        random.shuffle(free)
        self.port = next((port for port in free if self._take(host, port)), 0) or self._bind(
            host, 0
        )

    def _take(self, host: str, port: int) -> bool:
        name = socket.socket(socket.AF_UNIX)
        self._sockets.append(name)
        try:
            name.bind(f"\0keepstep-port-{port}")
            # Fails if another program listens there.
            for each in range(port + BLOCK - 1, port - 1, -1):
                self._bind(host, each)
        except OSError:
            self.free()
            return False
        for other in self._sockets[1:-1]:
            other.close()
        return True

    def _bind(self, host: str, port: int) -> int:
        self._sockets.append(socket.socket(address_family(host), socket.SOCK_STREAM))
        self._sockets[-1].setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._sockets[-1].bind((host, port))
        bound: int = self._sockets[-1].getsockname()[1]
        return bound

    def free(self) -> None:
        for held in self._sockets:
            with contextlib.suppress(OSError):
                held.close()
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
            fresh = [PortBlock(host) for _ in range(count)]
            self.free()
            self._generation = generation
            self._blocks = fresh
        return [block.port for block in self._blocks]

    def free(self) -> None:
        while self._blocks:
            self._blocks.pop().free()
