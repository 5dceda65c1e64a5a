"""PURE: divides the active nodes into groups within which parity protects the ranks' own state.

A group of k nodes survives the loss of one, and needs 2 + 2 / (k - 1) times a node's state in
shared memory. A group of two may need only 3: see ``round_rules.writes_parity_in_place``.

Each rank's state is cut into k - 1 stripes, and each other node of the group keeps the XOR of one
of them with stripes of other ranks. A position is a node's place among the active nodes.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from keepstep.protocol.peer_address import PeerAddress
from workers.contract.agent_messages import ParityMember
from workers.contract.group_spec import GroupSpec
from workers.contract.machines import group_by_machine, is_concentrated

SIZE = 4  # a larger group needs less memory, but is more likely to lose two nodes at once


def form_parity_groups(racks: Sequence[str], names: Sequence[str] = ()) -> list[list[int]]:
    """Divide the active nodes into parity groups, and return the positions of each group's nodes.

    ``racks`` and ``names`` have each node's rack and machine, or "". We deal the nodes out rack by
    rack, so two nodes of a rack meet only if it has more nodes than there are groups. Two nodes of
    a machine meet only if it has more than half of all nodes.
    """
    # Five nodes stay together, because splitting them would leave a group of two.
    group_count = 1 if len(racks) == SIZE + 1 else math.ceil(len(racks) / SIZE)
    machines = group_by_machine(names or [""] * len(racks))
    # Make enough groups to separate the nodes of each machine. If one machine has more than half of
    # all nodes ("concentrated"), we don't, because some of its nodes would have no partner.
    if not is_concentrated(names):
        group_count = max([group_count, *map(len, machines)])
    positions_by_rack = [
        position
        for machine in sorted(machines, key=lambda machine: racks[machine[0]])
        for position in machine
    ]
    # Deal the positions out in turn, so that neighbors in this list go to different groups.
    return [
        sorted(positions_by_rack[group_number::group_count]) for group_number in range(group_count)
    ]


def covered_members(
    spec: GroupSpec, addresses: Sequence[PeerAddress]
) -> list[tuple[ParityMember, ...]]:
    """Return for each active node the other nodes of its parity group, in the order of stripes.

    A node's parity covers stripe 0 of the first of them, stripe 1 of the second, and so on.
    ``addresses`` are those of the active nodes.
    """
    covered: list[tuple[ParityMember, ...]] = [()] * len(spec.nodes)
    training_ranks = range(spec.world_size)
    per_node = spec.resources.processes_per_node
    racks = [place.rack for place in spec.nodes]
    names = [place.name for place in spec.nodes]
    for group in form_parity_groups(racks, names):
        members = []
        for position in group:
            first_rank = position * per_node
            members.append(
                ParityMember(
                    addresses[position], tuple(training_ranks[first_rank : first_rank + per_node])
                )
            )
        # Each node starts with the member after it, so each stripe of a member is covered once.
        for member_number, position in enumerate(group):
            covered[position] = (*members[member_number + 1 :], *members[:member_number])
    return covered
