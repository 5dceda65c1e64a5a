"""PURE: how the nodes of a job are spread over machines.

Nodes of one name share a machine; one without a name shares none.
"""

from __future__ import annotations

from collections.abc import Sequence

LOOPBACK = "127.0.0.1"  # the address of all nodes of a built-in cluster that no machine can join


def group_by_machine(names: Sequence[str]) -> list[list[int]]:
    """Group the nodes' positions in ``names`` by machine, the machine with the most nodes first."""
    machines: dict[str | int, list[int]] = {}
    for position, name in enumerate(names):
        # A node without a name counts as a machine of its own.
        machines.setdefault(name or position, []).append(position)
    return sorted(machines.values(), key=len, reverse=True)


def is_concentrated(names: Sequence[str]) -> bool:
    """Return whether one machine has more than half of several nodes.

    Some of them then have no partner on another machine.
    """
    if len(names) <= 1:
        return False
    largest_machine = group_by_machine(names)[0]
    return 2 * len(largest_machine) > len(names)


def order_ring(names: Sequence[str]) -> list[int]:
    """Return the nodes' positions in a cyclic order in which neighbors are on different machines.

    That is impossible if one machine has more than half of the nodes.
    """
    machines = group_by_machine(names)
    ring = [position for machine in machines for position in machine]
    # With one machine, or one node on each, any order is as good as another.
    if 1 < len(machines) < len(names):
        # Interleave the two halves, which separates the nodes of each machine.
        half = (len(names) + 1) // 2
        first_half = ring[:half]
        second_half = ring[half:]
        ring[::2] = first_half
        ring[1::2] = second_half
    return ring
