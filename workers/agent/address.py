"""Ask Ray for the address of a group's node."""

from __future__ import annotations

import ray

from workers.contract.names import short_id


class NodeGone(Exception):
    """Ray reports that the node is not alive."""


def address_of(node_id: str) -> str:
    """Return the IP address of a node of the group. Raises NodeGone."""
    node = next((n for n in ray.nodes() if n["NodeID"] == node_id), None)
    if node is None or not node["Alive"]:
        raise NodeGone(f"node {short_id(node_id)} has left the cluster")
    return str(node["NodeManagerAddress"])
