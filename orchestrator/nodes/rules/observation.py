"""Updates a node's record from what Ray and the node's monitor report.

PURE. Only changes are stored, never samples.

A record belongs to a machine, and is known by its name. A worker is one Ray node on that machine,
and gets a new id at each start.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

from orchestrator.nodes.model.node import HEAD, DesiredNodeState, Node, NodeState
from orchestrator.nodes.model.records import (
    CLOUD,
    DAY,
    NodeChange,
    NodeCordon,
    NodeReason,
    NodeRecord,
    ServerCondition,
)
from workers.contract.health import HealthAction, HealthReport
from workers.contract.names import LOOPBACK

OLD_IDS = 3  # kept per node, because an incident may arrive after its node has restarted
# A notice counts as withdrawn only this long after its deadline. Until then, a new monitor may just
# not have seen it yet.
WITHDRAWN_S = 60.0
SOONER_S = 10.0  # a notice replaces the saved one if its deadline is this much sooner
FORGET_S = DAY  # a lost node without a cordon is listed this long
ABSENCE_CONDITIONS = (ServerCondition.UNREACHABLE, ServerCondition.SHUT_DOWN)


def observe_nodes(
    records: Mapping[str, NodeRecord], nodes: Sequence[Node], now: float
) -> dict[str, NodeChange]:
    """Begin a change for each known or new machine and for the head, and return them by name.

    Each change has taken in what Ray lists under that name.
    """
    listed: dict[str, list[Node]] = {}
    for node in nodes:
        if _needs_record(node, records.get(node.name)):
            listed.setdefault(node.name, []).append(node)
    # If all ids are new, Ray itself has restarted, so we blame no node.
    same_cluster = any(
        name in records and node.id in records[name].ids
        for name, found in listed.items()
        for node in found
    )
    is_open = any(node.head and node.address != LOOPBACK for node in nodes)
    changes = {}
    for name in sorted(records.keys() | listed.keys()):
        record = records.get(name) or NodeRecord(name, seen=listed[name][0], seen_since=now)
        changes[name] = change = NodeChange(record, now)
        _apply_ray_listing(change, listed.get(name, ()), same_cluster)
        # A local node is not lost when the cluster opens to others. It gets its host's name.
        if is_open and name not in listed and record.seen.address == LOOPBACK:
            change.set(server_conditions=())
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

    ``same_cluster``: False if Ray itself has restarted, so that no loss is the machine's fault.
    """
    old = change.record
    if len(listed) == 1 and listed[0] == old.seen and old.seen.id in old.ids:  # as in most passes
        return
    # Only ``_mark_shutdowns`` reads ``stopped_ids``, so they are not stored.
    living = {
        one.id: replace(one, stopped_ids=()) for one in listed if one.state is NodeState.READY
    }
    old_workers = _mark_shutdowns(change, listed) if old.ids and old.reachable else ()
    old_ids = [worker.id for worker in old_workers]
    # Living ids go last, so that only dead ones are dropped.
    ids = sorted(dict.fromkeys([*old.ids, *(node.id for node in listed)]), key=living.__contains__)
    if set(ids) != set(old.ids):
        change.set(ids=tuple(ids[-len(listed) - OLD_IDS :]))
    joined = [node for node in living.values() if node.id not in old_ids]
    gone = [worker for worker in old_workers if worker.id not in living]
    _set_workers(change, [*(living[one] for one in old_ids if one in living), *joined])
    if old.ids and not (joined or gone):
        return
    present = tuple(one for one in old.server_conditions if one.type not in ABSENCE_CONDITIONS)
    change.set(seen_since=change.now, server_conditions=present)
    if gone:  # a cloud's notice must not drain the next machine of this name
        change.set(notice=None)
    if change.record.seen.is_server:  # a head that runs no jobs gets neither events nor losses
        return
    lost = [worker for worker in gone if not worker.shuts_down]
    if lost and same_cluster and not old.is_under_repair:
        change.set(losses=(*old.losses, change.now))
        what = f"its worker at {lost[0].address}" if living else "it"
        change.log(NodeReason.LOST, f"{what} left the cluster")
    if joined:
        change.log(NodeReason.JOINED, f"it joined the cluster from {joined[-1].address}")
    if not living:
        _record_absence(change, listed, was_shut_down=bool(gone) and not lost)


def _record_absence(change: NodeChange, listed: Sequence[Node], was_shut_down: bool) -> None:
    if was_shut_down:
        kind = ServerCondition.SHUT_DOWN
        condition = kind.condition(
            HealthAction.RECORD, "Sigterm", "It was shut down.", "Start it again.", change.now
        )
    else:
        # Ray's entry of a dead worker says why it died. Prefer that of the worker last seen.
        entry = max(listed, key=lambda node: node.id == change.record.seen.id, default=None)
        kind = ServerCondition.UNREACHABLE
        condition = kind.condition(
            HealthAction.WARN,
            "NodeLost",
            "It left the cluster.",
            "Check its power and network, and start its `keepstep join`, service or pod again.",
            change.now,
            evidence="; ".join(entry.conditions) if entry else "Ray no longer lists it",
        )
    change.set_condition(kind, condition)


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
    if workers:
        change.set(seen=replace(workers[-1], siblings=tuple(workers[:-1])))
        return
    lost = replace(
        change.record.seen,
        state=NodeState.UNREACHABLE,
        free_cpus=0,
        free_gpus=0,
        free_memory_gb=0,
        siblings=(),
    )
    # A person's request to clear its conditions would hide what its monitor finds when it rejoins.
    change.set(seen=lost, pending_check=None, clear_requested_at=None)


def apply_health_report(change: NodeChange, report: HealthReport) -> None:
    """Take over the conditions of the node's monitor, and log those that began or ended."""
    old = {(c.type, c.subject): c for c in change.record.monitor_conditions}
    new = {(c.type, c.subject): c for c in report.conditions}
    for key, condition in new.items():
        if key not in old or old[key].reason != condition.reason:
            change.log(NodeReason.CONDITION_BEGAN, f"{condition.type}: {condition.message}")
    for key in sorted(old.keys() - new.keys()):
        change.log(NodeReason.CONDITION_ENDED, " of ".join(filter(None, key)))
    # ``ignored`` has the conditions that a person has overruled. That ends with the condition.
    active_keys = new.keys() | {(c.type, c.subject) for c in change.record.server_conditions}
    ignored = tuple(key for key in change.record.ignored if key in active_keys)
    change.set(monitor_conditions=report.conditions, monitor_memory=report.memory, ignored=ignored)
    if report.settled:  # the monitor has run for a few polls
        change.set(unavailable_checks=report.unavailable_checks)
    if report.settled or report.commands:
        change.set(commands=report.commands)
    if report.settled or report.storage_mount:
        change.set(storage_mount=report.storage_mount)
    _apply_cloud_notice(change, report)


def _apply_cloud_notice(change: NodeChange, report: HealthReport) -> None:
    """Drain a machine that the cloud takes away.

    The machine has no fault, so this drain is exempt from the circuit breaker, which stops
    automatic cordons when there are too many.

    The drain ends if the monitor no longer reports the notice, but only ``WITHDRAWN_S`` after the
    notice's deadline. Until then, a new monitor may just not have seen the notice yet.
    """
    saved_notice = change.record.notice
    # A spot machine may be preempted while it waits an hour for its maintenance.
    saved_deadline = (saved_notice and saved_notice.deadline) or math.inf
    if (
        report.notice is not None
        and report.at + report.notice.left_s < saved_deadline - SOONER_S
        and change.record.reachable
    ):
        change.set(
            notice=NodeCordon(
                DesiredNodeState.DRAINING,
                owner=CLOUD,
                reason=report.notice.text,
                at=change.now,
                deadline=report.at + report.notice.left_s,
            )
        )
        change.log(
            NodeReason.DRAINING, f"{report.notice.text} in {max(0.0, report.notice.left_s):.0f} s"
        )
    elif report.notice is None and change.now > saved_deadline + WITHDRAWN_S:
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
        and (not record.server_conditions or now - record.seen_since > FORGET_S)
    )
