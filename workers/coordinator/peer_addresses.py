"""PURE: gives each node's launch order the addresses of the agents that it works with.

An agent probes the links to its two neighbors. Its parent and children form a tree, over which the
agents agree on the safe step. Its parity group protects its ranks' own state.

A parity group of k nodes survives the loss of one. Each rank's state is cut into k - 1 stripes, and
each other node of the group keeps the XOR of one of them with stripes of other ranks. That needs
2 + 2 / (k - 1) times a node's state in shared memory. A group of two may need only 3: see
``writes_parity_in_place``. A position is a node's place among the active nodes.
"""

import math
from collections.abc import Sequence
from dataclasses import replace

from keepstep.protocol.peer_address import PeerAddress
from workers.contract.agent_messages import LaunchOrder, ParityMember
from workers.contract.group_spec import GroupSpec
from workers.contract.names import group_by_machine, is_concentrated
from workers.replication.round_rules import children_of, parent_of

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


def build_launch_orders(
    order: LaunchOrder, spec: GroupSpec, addresses: Sequence[PeerAddress]
) -> list[LaunchOrder]:
    """Return a copy of ``order`` for each active node, with the ports that this node needs.

    ``addresses`` are those of the active nodes, in their order. Raises ValueError if one is
    missing.
    """
    node_count = len(spec.nodes)
    if node_count == 1:
        return [order]
    if len(addresses) != node_count:
        raise ValueError(f"only {len(addresses)} of {node_count} nodes have reported their port")
    # A restore has a ``world_size`` only after a resize. Each node then keeps some of the old
    # ranks' state, so all must be reachable.
    is_resize = bool(order.restore.world_size)
    order = replace(order, holders=tuple(addresses) if is_resize else ())
    orders = []
    # A node's ``position`` counts only the active nodes, like ``addresses``. Its ``index`` is its
    # number in the group.
    for position, parity_group in enumerate(covered_members(spec, addresses)):
        index = spec.active_indexes[position]
        neighbors = (spec.neighbor(index, side=1), spec.neighbor(index, side=-1))
        node_order = replace(
            order,
            neighbors=tuple(addresses[spec.positions[neighbor]] for neighbor in neighbors),
            parity_group=parity_group,
            parent=addresses[parent_of(position)] if position else None,
            children=tuple(addresses[child] for child in children_of(position, node_count)),
        )
        orders.append(node_order)
    return orders
