"""A node's contact with the job's other nodes."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence

from keepstep.common.network.untrusted_peers import TRUSTED_NETWORKS, set_trusted_peers
from workers.agent.node_context import NodeContext
from workers.network.link_probes import LinkMonitor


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
