"""A node's contact with the job's other nodes: who may connect, and whether its two links work.

A probe is a TCP handshake with a neighbor's agent. Kernels answer it, so a busy process never looks
like a broken link. It also needs both directions, so the two ends of a link notice a break at the
same time. ``workers.policy.lost_nodes`` relies on that.
"""

import contextlib
import math
import os
import socket
import struct
from collections.abc import Callable, Collection, Sequence
from typing import Literal

from keepstep.common.untrusted_peers import TRUSTED_NETWORKS, set_trusted_peers
from keepstep.protocol.peer_address import PeerAddress
from workers.agent.node_context import NodeContext
from workers.contract.agent_messages import NETWORK_S_GROWTH, BrokenLink
from workers.system.clock import seconds_since_boot
from workers.system.processes import is_only_machine

PROBE_S = 0.2  # between two probes of a link
MAX_PENDING = 10  # unanswered probes that may still succeed
# ``network_s: auto`` waits for this share of what a restart costs, in case the link comes back.
RESTART_SHARE = 0.1
SHORTEST_S = 2.5
LONGEST_S = 20.0  # a node that is cut off for longer loses its coordinator and Ray anyway
_RESET = struct.pack("ii", 1, 0)  # closes without leaving a socket in TIME_WAIT


def silence_limit(seconds: float) -> float:
    """Return after how many seconds of silence this node counts as cut off.

    That is ``seconds`` on a real network. A cluster on one machine has no network that could fail,
    so it has no limit. There, silence means that the machine is busy, or that a process has died.
    """
    return math.inf if is_only_machine() else seconds


class _LinkProbe:
    """Probes the link to one neighbor with TCP handshakes, and measures how long it is silent."""

    def __init__(self, address: PeerAddress) -> None:
        self.address = address
        self.silent_s = 0.0
        self._silent_since = 0.0  # when the first unanswered probe began
        self._pending: list[socket.socket] = []

    def repeat(self) -> None:
        """Look for an answer, then send the next probe."""
        now = seconds_since_boot()
        if any(map(_is_connected, self._pending)):
            self.close()
        if not self._pending:  # no probe is unanswered, so the silence starts over
            self._silent_since = now
        self.silent_s = now - self._silent_since
        with contextlib.suppress(OSError):
            self._pending.append(self.address.connect())
        if len(self._pending) > MAX_PENDING:
            self._pending.pop(0).close()

    def close(self) -> None:
        while self._pending:
            with self._pending.pop() as connection:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)


def _is_connected(connection: socket.socket) -> bool:
    try:
        connection.getpeername()
    except OSError:
        return False
    return True


class LinkMonitor:
    """The links of one node.

    Call ``probe`` every PROBE_S seconds. The coordinator relies on the last ``limit_s`` that it
    has heard. So that grows by at most NETWORK_S_GROWTH, and only while all links work.
    """

    def __init__(self, network_s: float | Literal["auto"]) -> None:
        self._is_auto = network_s == "auto"
        self.limit_s = silence_limit(LONGEST_S if network_s == "auto" else network_s)
        self._probes: dict[PeerAddress, _LinkProbe] = {}

    def connect(self, neighbors: Collection[PeerAddress]) -> None:
        """Probe these neighbors from now on."""
        for address in self._probes.keys() - set(neighbors):
            self._probes[address].close()
        self._probes = {
            address: self._probes.get(address) or _LinkProbe(address) for address in neighbors
        }

    def probe(self, restart_s: float) -> None:
        """Probe each link once. ``restart_s`` is what a restart would cost now."""
        for probe in self._probes.values():
            probe.repeat()
        if self._is_auto:
            wanted_s = min(max(SHORTEST_S, RESTART_SHARE * restart_s), LONGEST_S)
            is_silent = any(probe.silent_s for probe in self._probes.values())
            growth_s = 0.0 if is_silent else NETWORK_S_GROWTH * PROBE_S
            self.limit_s = min(silence_limit(wanted_s), self.limit_s + growth_s)

    def list_broken(self) -> tuple[BrokenLink, ...]:
        """Return the links that have been silent for ``limit_s`` seconds."""
        return tuple(
            BrokenLink(probe.address, probe.silent_s)
            for probe in self._probes.values()
            if probe.silent_s >= self.limit_s
        )


class PeerNetwork:
    """Knows this node's addresses, the hosts that may connect, and the links to its neighbors."""

    def __init__(
        self,
        context: NodeContext,
        address: str,
        addresses: tuple[str, ...],
        create_folders: Callable[[], None],
    ) -> None:
        self._shm = context.shm
        self._create_folders = create_folders
        self.address = address  # the one that Ray knows
        self.addresses = addresses  # from which this machine may connect to others
        self.links = LinkMonitor(context.spec.timeouts.network_s)

    def trust_hosts(self, hosts: Sequence[str]) -> None:
        """Let the job's other machines connect. Listing this one would admit all its users."""
        self._create_folders()
        others = (host for host in hosts if host not in self.addresses)
        set_trusted_peers(self._shm, others, os.environ.get(TRUSTED_NETWORKS, ""))

    def close(self) -> None:
        self.links.connect(())
