"""PURE: gives each node's launch order the ports that it needs: of its neighbors, its parity group,
and its place in the rounds' tree.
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
    """Return an order for each node of the lineup.

    ``ports``: theirs. Raises ValueError if one is missing.
    """
    count = len(spec.nodes)
    if count == 1:
        return [order]
    if len(ports) != count:
        raise ValueError(f"only {len(ports)} of {count} agents have reported their port")
    order = replace(order, holders=tuple(ports) if order.restore.world_size else ())
    return [
        replace(
            order,
            neighbors=tuple(
                ports[spec.positions[spec.neighbor(spec.active_indexes[at], side)]]
                for side in (1, -1)
            ),
            parity_group=group,
            parent=ports[parent_of(at)] if at else None,
            children=tuple(ports[child] for child in children_of(at, count)),
        )
        for at, group in enumerate(covered_members(spec, ports))
    ]
