"""PURE: how the nodes of a job are spread over machines.

Nodes of one name share a machine; one without a name shares none.
"""

from __future__ import annotations

from collections.abc import Sequence

LOOPBACK = "127.0.0.1"  # the address of all nodes of a built-in cluster that no machine can join


def group_by_machine(names: Sequence[str]) -> list[list[int]]:
    """Return the positions of each machine's nodes, the machine with the most first."""
    machines: dict[str | int, list[int]] = {}
    for position, name in enumerate(names):
        machines.setdefault(name or position, []).append(position)
    return sorted(machines.values(), key=len, reverse=True)


def is_concentrated(names: Sequence[str]) -> bool:
    """Return whether one machine has more than half of several nodes.

    Some of them then have no partner on another machine.
    """
    return len(names) > 1 and 2 * len(group_by_machine(names)[0]) > len(names)


def order_ring(names: Sequence[str]) -> list[int]:
    """Return the positions in a cyclic order in which neighbors share no machine, unless the nodes
    are concentrated.
    """
    machines = group_by_machine(names)
    ring = [position for machine in machines for position in machine]
    if 1 < len(machines) < len(names):
        half = (len(names) + 1) // 2
        ring[::2], ring[1::2] = ring[:half], ring[half:]
    return ring
