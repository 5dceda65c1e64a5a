"""PURE: divides a lineup into the groups within which parity protects the ranks' own state.

A group of k nodes survives the loss of one, and needs 2 + 2 / (k - 1) times a node's state in shared memory.
"""

from __future__ import annotations

from collections.abc import Sequence

from keepstep.snapshot.neighbor import InboxAddress
from workers.contract.agent_messages import Member
from workers.contract.group_spec import GroupSpec

SIZE = 4  # a larger group needs less memory, but is more likely to lose two nodes at once


def parity_groups(racks: Sequence[str]) -> list[list[int]]:
    """Return the positions in the lineup of each group's nodes. ``racks``: the rack of each node, or "".

    We deal the nodes out rack by rack, so two nodes of a rack meet only if it has more nodes than there are groups."""
    count = 1 if len(racks) == SIZE + 1 else -(-len(racks) // SIZE)  # five nodes would leave a group of two
    by_rack = sorted(range(len(racks)), key=racks.__getitem__)
    return [sorted(by_rack[first::count]) for first in range(count)]


def covered_members(spec: GroupSpec, ports: Sequence[InboxAddress]) -> list[tuple[Member, ...]]:
    """Return for each node of the lineup the others of its group. It covers stripe 0 of the first, stripe 1 of the second, and so on.

    ``ports``: those of the lineup."""
    covered: list[tuple[Member, ...]] = [()] * len(spec.nodes)
    ranks, each = range(spec.world_size), spec.resources.processes_per_node
    for group in parity_groups([place.rack for place in spec.nodes]):
        members = [Member(ports[at], tuple(ranks[at * each : (at + 1) * each])) for at in group]
        for turn, at in enumerate(group):
            covered[at] = (*members[turn + 1 :], *members[:turn])
    return covered
