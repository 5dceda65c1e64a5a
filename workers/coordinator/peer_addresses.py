"""PURE: gives each node's launch order the ports that it needs.

Those are the ports of its neighbors, its parity group, and its place in the rounds' tree.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from keepstep.protocol.peer_address import PeerAddress
from workers.contract.agent_messages import LaunchOrder
from workers.contract.group_spec import GroupSpec
from workers.policy.membership.parity_groups import covered_members
from workers.replication.round_rules import children_of, parent_of


def build_launch_orders(
    order: LaunchOrder, spec: GroupSpec, ports: Sequence[PeerAddress]
) -> list[LaunchOrder]:
    """Return a copy of ``order`` for each active node, with the ports that this node needs.

    ``ports`` are those of the active nodes, in their order. Raises ValueError if one is missing.
    """
    node_count = len(spec.nodes)
    if node_count == 1:
        return [order]
    if len(ports) != node_count:
        raise ValueError(f"only {len(ports)} of {node_count} agents have reported their port")
    is_resize = bool(order.restore.world_size)  # then every node keeps some of the old state
    order = replace(order, holders=tuple(ports) if is_resize else ())
    orders = []
    for position, parity_group in enumerate(covered_members(spec, ports)):
        index = spec.active_indexes[position]
        neighbors = (spec.neighbor(index, side=1), spec.neighbor(index, side=-1))
        node_order = replace(
            order,
            neighbors=tuple(ports[spec.positions[neighbor]] for neighbor in neighbors),
            parity_group=parity_group,
            parent=ports[parent_of(position)] if position else None,
            children=tuple(ports[child] for child in children_of(position, node_count)),
        )
        orders.append(node_order)
    return orders
