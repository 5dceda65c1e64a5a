"""Updates a node's record from what Ray and the node's monitor report. PURE. Only changes are stored, never samples."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from orchestrator.core.model import Node, NodeState, Wish
from orchestrator.core.nodes.records import CLOUD, DAY, Cordon, NodeChange, NodeReason, NodeRecord, ServerCondition
from workers.contract.health import HealthAction, HealthReport

OLD_IDS = 3  # kept per node, because an incident may arrive after its node has restarted
WITHDRAWN_S = 60.0  # after its deadline; until then, a new monitor may just not have seen the notice yet
FORGET_S = DAY  # a lost node without a cordon is listed this long


def observe(records: Mapping[str, NodeRecord], nodes: Iterable[Node], now: float) -> dict[str, NodeChange]:
    """Begin a change for each known or new node, with what Ray lists under its name."""
    listed: dict[str, list[Node]] = {}
    for node in nodes:
        listed.setdefault(node.name, []).append(node)
    # If all ids are new, Ray itself has restarted, so we blame no node.
    same_cluster = any(name in records and node.id in records[name].ids for name, found in listed.items() for node in found)
    changes = {}
    for name in sorted(records.keys() | listed.keys()):
        changes[name] = NodeChange(records.get(name) or NodeRecord(name, listed[name][0], now), now)
        _see(changes[name], listed.get(name, ()), same_cluster)
    return changes


def _see(change: NodeChange, listed: Sequence[Node], same_cluster: bool) -> None:
    old, now = change.record, change.now
    node = max(listed, key=lambda n: (n.state is NodeState.READY, n.cpus > 0, n.id == old.seen.id), default=None)
    if node is None or node.state is NodeState.UNREACHABLE:
        seen = replace(old.seen, state=NodeState.UNREACHABLE, free_cpus=0, free_gpus=0, free_memory_gb=0)
    else:
        seen = node
    ids = (*old.ids, *(n.id for n in listed if n.id not in old.ids))
    change.set(seen=seen, ids=ids[-len(listed) - OLD_IDS :])
    was_there = bool(old.ids) and old.reachable
    still_there = was_there and any(n.id == old.seen.id and n.state is NodeState.READY for n in listed)
    if still_there:
        return
    change.set(notice=None)  # that machine is gone, and the next one of its name is welcome
    if was_there and same_cluster:
        change.set(losses=(*old.losses, now))
        change.log(NodeReason.LOST, "it restarted" if change.record.reachable else "it left the cluster")
    if change.record.reachable:
        change.set(seen_since=now)
        change.set_condition(ServerCondition.UNREACHABLE, None)
        change.log(NodeReason.JOINED, f"it joined the cluster from {seen.address}")
    elif was_there or not old.ids:
        why = "; ".join(node.conditions) if node else "Ray no longer lists it"
        remedy = "Check its power and network, and start its Ray worker again."
        change.set(seen_since=now)
        change.set_condition(
            ServerCondition.UNREACHABLE,
            ServerCondition.UNREACHABLE.condition(HealthAction.WARN, "NodeLost", "It left the cluster.", remedy, now, why),
        )


def learn(change: NodeChange, report: HealthReport) -> None:
    """Take over the conditions of the node's monitor, and log those that began or ended."""
    old = {(c.type, c.subject): c for c in change.record.reported}
    new = {(c.type, c.subject): c for c in report.conditions}
    for key, condition in new.items():
        if key not in old or old[key].reason != condition.reason:
            change.log(NodeReason.CONDITION_BEGAN, f"{condition.type}: {condition.message}")
    for key in sorted(old.keys() - new.keys()):
        change.log(NodeReason.CONDITION_ENDED, " of ".join(filter(None, key)))
    ignored = tuple(key for key in change.record.ignored if key in new or key in {(c.type, c.subject) for c in change.record.found})
    change.set(reported=report.conditions, monitor_memory=report.memory, ignored=ignored)
    _learn_notice(change, report)


def _learn_notice(change: NodeChange, report: HealthReport) -> None:
    """Drain a machine that the cloud takes away. It has no fault, so the circuit breaker neither counts nor stops this."""
    known = change.record.notice
    if report.notice is not None and known is None and change.record.reachable:
        change.set(notice=Cordon(Wish.DRAINING, CLOUD, report.notice.text, change.now, report.at + report.notice.left_s))
        change.log(NodeReason.DRAINING, f"{report.notice.text} in {max(0.0, report.notice.left_s):.0f} s")
    elif report.notice is None and known is not None and change.now > (known.deadline or 0.0) + WITHDRAWN_S:
        change.set(notice=None)
        change.log(NodeReason.UNCORDONED, "the cloud has withdrawn its notice")


def forgotten(record: NodeRecord, now: float) -> bool:
    """Return whether a lost node is no longer worth listing: a person cleared it, or it has been gone for a day. A cordon keeps it."""
    return not record.reachable and record.cordon is None and (not record.found or now - record.seen_since > FORGET_S)
