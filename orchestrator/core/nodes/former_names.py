"""Finds the records that a machine had under another name. PURE.

The built-in cluster calls its node local-1 unless other machines can join.

A record is what KeepStep stores about a machine, by its name. The built-in cluster is open if other
machines can join it, and closed if it listens only on loopback. A node with ``is_server`` runs no
jobs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from orchestrator.core.model.entities import Node, NodeState
from orchestrator.core.nodes.names import HEAD
from orchestrator.core.nodes.records import NodeRecord
from workers.contract.machines import LOOPBACK

BUILT_IN = "local-1"


def find_former_records(
    records: Mapping[str, NodeRecord], nodes: Sequence[Node]
) -> dict[str, tuple[NodeRecord, ...]]:
    """Return the records that each node without a record had under other names, by its new name.

    Cordoned records come first. No record is given to two nodes.
    """
    living = [node for node in nodes if node.state is NodeState.READY]
    taken_names = {node.name for node in living if not node.is_server}
    head_addresses = {node.address for node in living if node.head} - {LOOPBACK}
    former: dict[str, list[NodeRecord]] = {}
    for node in living:
        if node.is_server or node.name in records:
            continue
        possible_names: list[str] = []
        # The node on the head's machine is local-1 in a closed cluster, and has another name in an
        # open one. So look for the name that it had in the other mode.
        if node.name == BUILT_IN:
            possible_names += _find_beside_head(records)
        elif node.address in head_addresses:
            possible_names.append(BUILT_IN)
        for name in possible_names:
            if name in records and name not in taken_names:
                former.setdefault(node.name, []).append(records[name])
                taken_names.add(name)
    return {
        name: tuple(sorted(found, key=lambda record: record.cordon is None))
        for name, found in former.items()
    }


def _find_beside_head(records: Mapping[str, NodeRecord]) -> list[str]:
    """Return a list with the name of the node that last ran on the head's machine.

    It is empty if there was none, or if other machines could not join the cluster then.
    """
    head = records.get(HEAD)
    if head is None or head.seen.address == LOOPBACK:
        return []
    beside = [
        record
        for record in records.values()
        if not record.seen.is_server and record.seen.address == head.seen.address
    ]
    if not beside:
        return []
    newest = max(beside, key=lambda record: (record.reachable, record.seen_since))
    return [newest.name]


def inherit_record(name: str, former: Sequence[NodeRecord]) -> NodeRecord:
    """Return the unsaved record that continues the ``former`` ones under a new name.

    It is a copy of the first, but keeps a person's cordon and KeepStep's from any of them.
    """
    return replace(
        former[0],
        name=name,
        # Version 0 marks a record that is not in the database yet.
        version=0,
        seen=replace(former[0].seen, name=name),
        manual=next((record.manual for record in former if record.manual), None),
        automatic=next((record.automatic for record in former if record.automatic), None),
    )
