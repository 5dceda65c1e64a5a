"""Ask Ray for the address of a group's node.

Ray only lists all nodes, so callers share its answers.
"""

import math
import threading
import time

import ray

from workers.contract.names import short_id


class NodeGone(Exception):
    """Ray reports that the node is not alive."""


class _AddressCache:
    """The addresses of the living nodes, and when we asked for them."""

    def __init__(self) -> None:
        self.newest: tuple[float, dict[str, str]] = (-math.inf, {})
        self._lock = threading.Lock()

    def list_addresses_since(self, at: float) -> dict[str, str]:
        """Return the addresses by node id, from a listing that is no older than ``at``."""
        with self._lock:
            asked_at, addresses = self.newest
            if asked_at < at:
                asked_at = time.monotonic()
                living = (node for node in ray.nodes() if node["Alive"])
                addresses = {node["NodeID"]: node["NodeManagerAddress"] for node in living}
                self.newest = (asked_at, addresses)
            return addresses


_listing = _AddressCache()


def find_node_address(node_id: str, age_s: float = 0.0) -> str:
    """Return the IP address of a node that was alive at most ``age_s`` seconds ago.

    Raises NodeGone.
    """
    now = time.monotonic()
    address = _listing.list_addresses_since(now - age_s).get(node_id)
    if not address:  # the node may have joined after the cached listing
        address = _listing.list_addresses_since(now).get(node_id)
    if address is None:
        raise NodeGone(f"node {short_id(node_id)} has left the cluster")
    return address
