"""Asks for a person once for each outage of a node. PURE."""

from __future__ import annotations

from orchestrator.nodes.model.records import ClusterAlarms, NodeChange
from orchestrator.nodes.model.repairs import RepairState
from orchestrator.nodes.rules.advice import explain_node

RESTART_S = 600.0  # for a node to return after its own shutdown, or after that of the cluster


def escalate_node(change: NodeChange, is_busy: bool, alarms: ClusterAlarms) -> None:
    """Set ``change.request`` if the node needs a person for the first time since it was well.

    A repair that was blocked and then fails asks again.
    """
    record = change.record
    is_in_service = record.reachable and record.automatic is None
    has_trouble = not is_in_service or record.server_conditions or record.monitor_conditions
    if record.seen.is_server or not (has_trouble or record.is_escalated):  # like most nodes
        return
    advice = explain_node(record, is_busy, alarms, change.now)
    is_restarting = (
        not record.reachable
        and record.seen_since not in record.losses
        and change.now - record.seen_since < RESTART_S
    )
    if advice.needs_action and not record.is_escalated and not is_restarting:
        change.set(is_escalated=True)
        change.request = advice.summary
    elif (is_in_service and not advice.needs_action) or record.repair_state is RepairState.RUNNING:
        change.set(is_escalated=False)
