"""What people can ask of a node. PURE. Each changes the record; the reconciler does the work."""

import shlex

from orchestrator.errors import RefusedError
from orchestrator.nodes.model.node import DesiredNodeState
from orchestrator.nodes.model.records import (
    EVENT_OF,
    CheckTrigger,
    NodeChange,
    NodeCordon,
    NodeReason,
    PendingCheck,
    ServerCondition,
)
from orchestrator.nodes.rules.advice import CLEAR
from workers.contract.health import CheckLevel

SUSPICIONS = (ServerCondition.SUSPECT, ServerCondition.FLAPPING)


def cordon_node(
    change: NodeChange, reason: str, desired: DesiredNodeState, deadline: float | None = None
) -> None:
    """Cordon or drain the node. This replaces a person's earlier cordon, so it can stop a drain."""
    old = change.record.manual
    requested = (desired, change.actor, reason, deadline)
    if old is None or (old.desired, old.owner, old.reason, old.deadline) != requested:
        change.set(manual=NodeCordon(desired, change.actor, reason, change.now, deadline))
        remark = "" if deadline is None else f" (deadline in {deadline - change.now:.0f} s)"
        change.log(EVENT_OF[desired], reason + remark)


def uncordon_node(change: NodeChange, reason: str, force: bool) -> None:
    """Lift a person's cordon and KeepStep's, and forget the node's strikes.

    KeepStep's cordon stays while a fault is more than a suspicion. With ``force`` it goes too, and
    those faults are ignored until they end. Raises RefusedError if no cordon can be lifted.
    """
    record = change.record
    proven = [fault for fault in record.faults if fault.type not in SUSPICIONS]
    if record.notice and record.cordons == [record.notice]:
        why = f"{record.notice.reason}. It takes jobs again if it comes back"
        raise RefusedError("node_unhealthy", f"node {record.name} goes away: {why}")
    if proven and record.automatic and not force:
        if record.manual is None:
            raise RefusedError(
                "node_unhealthy",
                f"node {record.name} still has a fault: {proven[0].message.rstrip('.')}. "
                f"Repair it and run {CLEAR.format(node=shlex.quote(record.name))}. "
                "To use it as it is, add --force",
            )
        change.set(manual=None)
        change.log(NodeReason.UNCORDONED, f"{reason} (KeepStep's own cordon stays)")
        return
    kept = tuple(one for one in record.server_conditions if one.type not in SUSPICIONS)
    change.set(strikes=(), losses=(), server_conditions=kept)
    if record.cordon:
        overruled = ((fault.type, fault.subject) for fault in proven if force)
        change.set(ignored=(*record.ignored, *overruled))
        change.set(manual=None, automatic=None, uncordoned_at=change.now, pending_check=None)
        change.log(NodeReason.UNCORDONED, reason)


def request_check(change: NodeChange, reason: str, busy: bool) -> None:
    """Ask for a check: under load if the node is cordoned and not ``busy``, else a quick one.

    Raises RefusedError if the node is lost, or is not a worker.
    """
    record = change.record
    if not record.is_worker:
        why = "it is not a worker" if record.reachable else "it is lost. Let it rejoin first"
        raise RefusedError("node_not_checkable", f"node {record.name} cannot be checked: {why}")
    if record.pending_check is None or record.pending_check.level is CheckLevel.QUICK:
        level = CheckLevel.LOAD if record.cordon and not busy else CheckLevel.QUICK
        change.set(pending_check=PendingCheck(CheckTrigger.REQUEST, level, change.now))
    change.log(NodeReason.CHECK_REQUESTED, reason)


def request_clear(change: NodeChange, reason: str) -> None:
    """End the node's conditions after a repair, and all that delays its next check.

    Cordons stay. A node in quarantine then gets its check under load, and another a quick one.
    """
    record = change.record
    if record.reachable and record.monitor_conditions:
        change.set(clear_requested_at=change.now)
    if record.is_worker and not (record.automatic or record.pending_check):
        change.set(pending_check=PendingCheck(CheckTrigger.RETRY, CheckLevel.QUICK, change.now))
    change.set(server_conditions=(), strikes=(), losses=(), drill_at=None)
    change.set(checks_since_pass=0, returns=())
    change.log(NodeReason.CLEARED, reason)


def start_drill(change: NodeChange, job_id: str) -> None:
    """Let the node's monitor play a fatal GPU fault. Raises RefusedError if it already does."""
    if change.record.drill_at is not None:
        raise RefusedError(
            "drill_not_possible",
            f"node {change.record.name} already plays a GPU fault; wait until that drill has ended",
        )
    change.set(drill_at=change.now, drilled_job=job_id)
    change.log(NodeReason.DRILL_STARTED, f"its monitor plays a fatal GPU fault for {job_id}")
