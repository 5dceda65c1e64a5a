"""Updates a node's record from what Ray and the node's monitor report.

PURE. Only changes are stored, never samples.

A record belongs to a machine, and is known by its name. A worker is one Ray node on that machine,
and gets a new id at each start. ``record.seen`` is the newest worker as Ray last listed it, and
``record.ids`` has the recent ids. ``record.found`` has the conditions that the server has found,
and ``record.reported`` those of the monitor. ``record.notice`` is a cloud's warning that the
machine goes away. A ``change`` collects the updates to one record, and its events.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from orchestrator.core.model.entities import Node, NodeState, Wish
from orchestrator.core.nodes.former_names import find_former_records, inherit_record
from orchestrator.core.nodes.names import HEAD
from orchestrator.core.nodes.records import (
    CLOUD,
    DAY,
    NodeChange,
    NodeCordon,
    NodeReason,
    NodeRecord,
    ServerCondition,
)
from workers.contract.health import HealthAction, HealthReport, Severity
from workers.contract.names import short_id

OLD_IDS = 3  # kept per node, because an incident may arrive after its node has restarted
OVERLAP_S = 90.0  # with its default settings, Ray may list a dead node as alive for over a minute
# A notice counts as withdrawn only this long after its deadline. Until then, a new monitor may just
# not have seen it yet.
WITHDRAWN_S = 60.0
FORGET_S = DAY  # a lost node without a cordon is listed this long
ABSENCE_CONDITIONS = (ServerCondition.UNREACHABLE, ServerCondition.SHUT_DOWN)


def observe_nodes(
    records: Mapping[str, NodeRecord], nodes: Sequence[Node], now: float
) -> dict[str, NodeChange]:
    """Begin a change for each known or new machine and for the head, and return them by name.

    Each change has taken in what Ray lists under that name.
    """
    # A machine that has a new name continues its old record, which is then no longer listed.
    former = find_former_records(records, nodes)
    replaced = {record.name for found in former.values() for record in found}
    current_records = {name: record for name, record in records.items() if name not in replaced}
    current_records |= {name: inherit_record(name, found) for name, found in former.items()}
    listed: dict[str, list[Node]] = {}
    for node in nodes:
        if _needs_record(node, current_records.get(node.name)):
            listed.setdefault(node.name, []).append(node)
    # If all ids are new, Ray itself has restarted, so we blame no node.
    same_cluster = any(
        name in current_records and node.id in current_records[name].ids
        for name, found in listed.items()
        for node in found
    )
    changes = {}
    for name in sorted(current_records.keys() | listed.keys()):
        record = current_records.get(name) or NodeRecord(name, seen=listed[name][0], seen_since=now)
        change = NodeChange(record, now)
        changes[name] = change
        change.former = former.get(name, ())
        _apply_ray_listing(change, listed.get(name, ()), same_cluster)
    return changes


def _needs_record(node: Node, record: NodeRecord | None) -> bool:
    """Return whether an entry of Ray's list belongs in a record: it is a worker, or the head.

    Ray lists no resources for a dead node, so only its record shows that it was a worker.
    """
    if not node.is_server or node.name == HEAD:
        return True
    return node.state is NodeState.UNREACHABLE and record is not None and node.id in record.ids


def _apply_ray_listing(change: NodeChange, listed: Sequence[Node], same_cluster: bool) -> None:
    """Update a machine's record from the workers that Ray has ``listed`` under its name.

    If one of its known workers still lives, only single workers have joined or left. Otherwise the
    whole machine has joined, restarted or left. ``same_cluster``: False if Ray itself has
    restarted, so that no loss is the machine's fault.
    """
    old = change.record
    # Nothing has changed for most nodes in most passes.
    if len(listed) == 1 and listed[0] == old.seen and old.seen.id in old.ids:
        return
    # ``stopped_ids`` names earlier workers that were shut down. Only ``_mark_shutdowns`` reads it,
    # from ``listed``, so it is not stored.
    living = {
        node.id: replace(node, stopped_ids=()) if node.stopped_ids else node
        for node in listed
        if node.state is NodeState.READY
    }
    is_known = bool(old.ids)
    old_workers = _mark_shutdowns(change, listed) if is_known and old.reachable else ()
    new_ids = [node.id for node in listed if node.id not in old.ids]
    if new_ids:
        # Living ids go last, so that only dead ones are dropped.
        ids = sorted((*old.ids, *new_ids), key=lambda node_id: node_id in living)
        kept_count = len(listed) + OLD_IDS
        change.set(ids=tuple(ids[-kept_count:]))
    if any(worker.id in living for worker in old_workers):
        _follow_workers(change, old_workers, living)
        return
    # No earlier worker is left, so the whole machine has joined, restarted or left.
    _set_workers(change, list(living.values()))
    # A cloud's notice was for the machine that is gone. It must not drain the next one of its name.
    change.set(notice=None)
    if is_known and not living and not old_workers:  # it is still lost
        return
    # Drop the conditions about an earlier absence. If the machine has left, it gets a new one
    # below.
    conditions = tuple(one for one in old.found if one.type not in ABSENCE_CONDITIONS)
    change.set(seen_since=change.now, found=conditions)
    # A head that runs no jobs gets neither events nor losses.
    if change.record.seen.is_server:
        return
    was_shut_down = bool(old_workers) and all(worker.shuts_down for worker in old_workers)
    if old_workers and same_cluster and not was_shut_down:
        # Losses are counted to find machines that keep leaving the cluster.
        change.set(losses=(*old.losses, change.now))
        change.log(NodeReason.LOST, "it restarted" if living else "it left the cluster")
    if living:
        change.log(NodeReason.JOINED, f"it joined the cluster from {change.record.seen.address}")
    elif was_shut_down:
        _set_shut_down(change)
    else:
        # Ray's entry of a dead worker says why it died. Prefer that of the worker last seen.
        entry = max(listed, key=lambda node: node.id == old.seen.id, default=None)
        evidence = "; ".join(entry.conditions) if entry else "Ray no longer lists it"
        _set_unreachable(change, evidence)


def _set_shut_down(change: NodeChange) -> None:
    stopped = ServerCondition.SHUT_DOWN.condition(
        HealthAction.RECORD, "Sigterm", "It was shut down.", "Start it again.", change.now
    )
    change.set_condition(ServerCondition.SHUT_DOWN, replace(stopped, severity=Severity.INFO))


def _set_unreachable(change: NodeChange, evidence: str) -> None:
    remedy = "Check its power and network, and start its `keepstep join`, service or pod again."
    lost = ServerCondition.UNREACHABLE.condition(
        HealthAction.WARN, "NodeLost", "It left the cluster.", remedy, change.now, evidence
    )
    change.set_condition(ServerCondition.UNREACHABLE, lost)


def _mark_shutdowns(change: NodeChange, listed: Sequence[Node]) -> Sequence[Node]:
    """Return the record's workers, with a mark on those that have got SIGTERM since.

    Such a worker is not counted as lost. It may be gone, and even replaced, by now. Then its
    successor names it in ``stopped_ids``.
    """
    stopping = {node.id for node in listed if node.shuts_down}.union(
        *(node.stopped_ids for node in listed)
    )
    workers = change.record.workers
    for worker in workers:
        if worker.id in stopping and not worker.shuts_down and not worker.is_server:
            change.log(
                NodeReason.SHUTDOWN,
                f"its worker at {worker.address} was asked to stop, so its jobs save or move",
            )
    return [
        replace(worker, shuts_down=True) if worker.id in stopping else worker for worker in workers
    ]


def _set_workers(change: NodeChange, workers: Sequence[Node]) -> None:
    """Store the machine's living ``workers``, oldest first. With none, mark it as unreachable."""
    if not workers:
        change.set(
            seen=replace(
                change.record.seen,
                state=NodeState.UNREACHABLE,
                free_cpus=0,
                free_gpus=0,
                free_memory_gb=0,
                siblings=(),
            )
        )
    else:
        *older, newest = workers
        change.set(seen=replace(newest, siblings=tuple(older)) if older else newest)


def _follow_workers(
    change: NodeChange, old_workers: Sequence[Node], living: Mapping[str, Node]
) -> None:
    """Note which workers have joined or left a machine that has stayed in the cluster.

    Ray notices a death late, so a restarted worker may join while its predecessor is still listed.
    A new worker has ``overlaps_since`` set to the time at which it joined, for up to ``OVERLAP_S``.
    If an older worker dies in that time, the new one counts as its successor.
    """
    old_ids = {worker.id for worker in old_workers}
    workers = {
        old.id: _keep_overlap(old, living[old.id], change.now)
        for old in old_workers
        if old.id in living
    }
    workers |= {
        node.id: _add_worker(change, node) for node in living.values() if node.id not in old_ids
    }
    successors = set()
    for lost_worker in old_workers:
        if lost_worker.id in living or lost_worker.shuts_down:
            continue
        # These have joined recently, and later than the lost worker.
        newer = [
            node
            for node in workers.values()
            if (node.overlaps_since or 0.0) > (lost_worker.overlaps_since or 0.0)
        ]
        if not newer:
            _report_lost_worker(change, lost_worker)
        else:
            successor = newer[0]
            workers[successor.id] = replace(successor, overlaps_since=None)
            successors.add(successor.id)
            change.log(
                NodeReason.LOST,
                f"its worker at {lost_worker.address} left the cluster, "
                f"and a newer one runs at {successor.address}",
            )
    # If all its workers are successors, the whole machine has restarted before Ray noticed.
    if successors == workers.keys():
        change.set(notice=None, losses=(*change.record.losses, change.now))
    _set_workers(change, list(workers.values()))


def _keep_overlap(old: Node, node: Node, now: float) -> Node:
    """Return Ray's new entry of a worker, with the ``overlaps_since`` of its old one if recent."""
    is_recent = old.overlaps_since is not None and now - old.overlaps_since < OVERLAP_S
    return replace(node, overlaps_since=old.overlaps_since) if is_recent else node


def _add_worker(change: NodeChange, node: Node) -> Node:
    """Log a new worker of a machine, and return it as it is to be stored.

    It takes the place of a worker that is known to be lost. If there is none, it is marked as
    overlapping, because Ray may still list its dead predecessor as alive.
    """
    change.set(seen_since=change.now)
    change.log(NodeReason.JOINED, f"a worker joined the cluster from {node.address}")
    missing = next(
        (one for one in change.record.found if one.type == ServerCondition.UNREACHABLE), None
    )
    if missing is None:
        return replace(node, overlaps_since=change.now)
    change.set_condition(ServerCondition.UNREACHABLE, None, missing.subject)
    return node


def _report_lost_worker(change: NodeChange, gone: Node) -> None:
    message = f"Its worker at {gone.address} left the cluster."
    remedy = "Start that worker again, unless you removed it on purpose."
    lost = ServerCondition.UNREACHABLE.condition(
        HealthAction.WARN, "NodeLost", message, remedy, change.now
    )
    change.set_condition(ServerCondition.UNREACHABLE, lost, f"worker {short_id(gone.id)}")
    change.log(NodeReason.LOST, f"only its worker at {gone.address} left the cluster")


def apply_health_report(change: NodeChange, report: HealthReport) -> None:
    """Take over the conditions of the node's monitor, and log those that began or ended."""
    old = {(c.type, c.subject): c for c in change.record.reported}
    new = {(c.type, c.subject): c for c in report.conditions}
    for key, condition in new.items():
        if key not in old or old[key].reason != condition.reason:
            change.log(NodeReason.CONDITION_BEGAN, f"{condition.type}: {condition.message}")
    for key in sorted(old.keys() - new.keys()):
        change.log(NodeReason.CONDITION_ENDED, " of ".join(filter(None, key)))
    # ``ignored`` has the conditions that a person has overruled. That ends with the condition.
    active_keys = new.keys() | {(c.type, c.subject) for c in change.record.found}
    ignored = tuple(key for key in change.record.ignored if key in active_keys)
    change.set(reported=report.conditions, monitor_memory=report.memory, ignored=ignored)
    if report.settled:  # the monitor has run for a few polls
        change.set(unavailable_checks=report.unavailable_checks)
    _apply_cloud_notice(change, report)


def _apply_cloud_notice(change: NodeChange, report: HealthReport) -> None:
    """Drain a machine that the cloud takes away.

    The machine has no fault, so this drain is exempt from the circuit breaker, which stops
    automatic cordons when there are too many.

    The drain ends if the monitor no longer reports the notice, but only ``WITHDRAWN_S`` after the
    notice's deadline. Until then, a new monitor may just not have seen the notice yet.
    """
    saved_notice = change.record.notice
    if report.notice is not None and saved_notice is None and change.record.reachable:
        change.set(
            notice=NodeCordon(
                Wish.DRAINING,
                owner=CLOUD,
                reason=report.notice.text,
                at=change.now,
                deadline=report.at + report.notice.left_s,
            )
        )
        change.log(
            NodeReason.DRAINING, f"{report.notice.text} in {max(0.0, report.notice.left_s):.0f} s"
        )
    elif (
        report.notice is None
        and saved_notice is not None
        and change.now > (saved_notice.deadline or 0.0) + WITHDRAWN_S
    ):
        change.set(notice=None)
        change.log(NodeReason.UNCORDONED, "the cloud has withdrawn its notice")


def is_forgotten(record: NodeRecord, now: float) -> bool:
    """Return whether a lost node is no longer worth listing.

    That is when a person has cleared its conditions, or it has been gone for a day. A cordon keeps
    it.
    """
    return (
        not record.reachable
        and record.cordon is None
        and (not record.found or now - record.seen_since > FORGET_S)
    )
