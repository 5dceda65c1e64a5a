"""PURE: how often agents report while nothing changes.

They report every change that matters at once.

Large jobs send fewer heartbeats, not smaller ones: Ray's work per call outweighs the content.
"""

from __future__ import annotations

SHORTEST_S = 0.5
PER_SECOND = 256  # heartbeats that a coordinator gets at most


def heartbeat_s(nodes: int) -> float:
    """Return the seconds between an agent's heartbeats: 0.5 up to 128 nodes, 4 with 1,024."""
    return max(SHORTEST_S, nodes / PER_SECOND)
