"""PURE: gives each node's launch order the addresses of the agents that it works with.

It probes the links to its two neighbors. Its parity group protects its snapshots.
Its parent and children form a tree, over which the agents agree on the safe step.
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
