"""What people can ask of a node.

PURE. Each verb only changes the record; the reconciler does the work.

A ``change`` collects the updates to one node's record. A node can have three cordons: ``manual`` by
a person, ``automatic`` by KeepStep, and ``notice`` by a cloud that takes it away. A fault is a
condition that calls for a cordon. The monitor's conditions are in ``reported``, and the server's
own in ``found``.
"""

from __future__ import annotations

from orchestrator.core.model.entities import Wish
from orchestrator.core.nodes.advice import format_node_command
from orchestrator.core.nodes.records import (
    EVENT_OF,
    NodeChange,
    NodeCordon,
    NodeReason,
    PendingCheck,
    PendingClear,
    ServerCondition,
)
from orchestrator.errors import RefusedError
from workers.contract.health import GPU_DRILL, CheckLevel


def cordon_node(change: NodeChange, reason: str, wish: Wish, deadline: float | None = None) -> None:
    """Cordon or drain the node.

    This replaces a person's earlier wish, so a cordon stops a drain. ``deadline``: see
    ``NodeCordon``.
    """
    old = change.record.manual
    requested = (wish, change.actor, reason, deadline)
    if old is None or (old.wish, old.owner, old.reason, old.deadline) != requested:
        change.set(manual=NodeCordon(wish, change.actor, reason, change.now, deadline))
        change.log(
            EVENT_OF[wish],
            reason if deadline is None else f"{reason} (deadline in {deadline - change.now:.0f} s)",
        )


def uncordon_node(change: NodeChange, reason: str, force: bool) -> None:
    """Lift a person's cordon and KeepStep's. The cloud's cannot be lifted.

    KeepStep's cordon stays while a fault is proven, that is, more than a suspicion. With ``force``
    it goes too, and those faults are ignored until they end. Raises RefusedError if there are
    cordons, but none can be lifted.
    """
    record = change.record
    proven_faults = [
        fault
        for fault in record.faults
        if fault.type not in (ServerCondition.SUSPECT, ServerCondition.FLAPPING)
    ]
    if record.cordon is None:
        return
    if record.cordons == [record.notice]:  # only the cloud's is left, and that cannot be lifted
        raise RefusedError(
            "node_unhealthy",
            f"node {record.name} goes away: {record.cordon.reason}. "
            "It takes jobs again if it comes back",
        )
    # KeepStep's cordon must stay. Lift only the person's, and refuse if there is none.
    if proven_faults and not force and record.automatic is not None:
        if record.manual is None:
            remedy = (
                f"Repair it and run {format_node_command('clear', record.name)}. "
                "To use it as it is, add --force"
            )
            raise RefusedError(
                "node_unhealthy",
                f"node {record.name} still has a fault: "
                f"{proven_faults[0].message.rstrip('.')}. {remedy}",
            )
        change.set(manual=None)
        change.log(NodeReason.UNCORDONED, f"{reason} (KeepStep's own cordon stays)")
        return
    if force:
        change.set(
            ignored=(*record.ignored, *((fault.type, fault.subject) for fault in proven_faults))
        )
    _clear_suspicion(change)
    change.set(manual=None, automatic=None, uncordoned_at=change.now, pending_check=None)
    change.log(NodeReason.UNCORDONED, reason)


def request_check(change: NodeChange, reason: str, busy: bool) -> None:
    """Ask for a check: under load if the node is cordoned and not ``busy``, else a quick one.

    A pending check under load stays. Raises RefusedError if the node is lost, or is not a worker.
    """
    record = change.record
    if not record.is_worker:
        why = (
            "it is not a worker"
            if record.reachable
            else "it is not in the cluster. Let it rejoin first"
        )
        raise RefusedError(
            "node_not_checkable", f"node {record.name} cannot be checked, because {why}"
        )
    under_load = record.cordon is not None and not busy
    if record.pending_check is None or record.pending_check.level is CheckLevel.QUICK:
        change.set(
            pending_check=PendingCheck(
                CheckLevel.LOAD if under_load else CheckLevel.QUICK,
                change.now,
                network=True,
                jobs_wait=under_load,
            )
        )
    change.log(NodeReason.CHECK_REQUESTED, reason)


def start_drill(change: NodeChange, job_id: str) -> None:
    """Let the node's monitor play a fatal GPU fault. Raises RefusedError if it already does."""
    if change.record.drill_at is not None:
        raise RefusedError(
            "drill_not_possible",
            f"node {change.record.name} already plays a GPU fault; wait until that drill has ended",
        )
    change.set(drill_at=change.now, drilled_job=job_id)
    change.log(NodeReason.DRILL_STARTED, f"its monitor plays a fatal GPU fault for {job_id}")


def request_clear(change: NodeChange, reason: str, condition: str | None) -> None:
    """End the node's conditions of the type ``condition``, or all if that is None.

    Cordons stay, and KeepStep checks the node before it lifts its own. Raises RefusedError.
    """
    record = change.record
    types = sorted({c.type for c in record.conditions})
    if condition is not None and condition not in types:
        has = f"it has {', '.join(types)}" if types else "it has none"
        raise RefusedError(
            "no_such_condition",
            f"node {record.name} has no condition of the type {condition!r}; {has}",
            "condition",
        )
    if any(c.drill == GPU_DRILL and condition in (None, c.type) for c in record.reported):
        change.set(drill_at=None)
    # The monitor must end the conditions that it has reported. The server ends its own below.
    if record.reachable and any(condition in (None, c.type) for c in record.reported):
        pending = record.pending_clear
        # A record has room for one pending request. Only the same one, or one for all types, may
        # replace it.
        if pending is not None and condition not in (None, pending.condition):
            raise RefusedError(
                "clear_pending",
                f"node {record.name} is still clearing other conditions; "
                "try again in a few seconds",
            )
        change.set(pending_clear=PendingClear(condition, change.now))
    if condition in (None, ServerCondition.SUSPECT, ServerCondition.FLAPPING):
        _clear_suspicion(change)
    change.set(
        found=tuple(c for c in change.record.found if condition not in (None, c.type)),
        # Also forget the failed checks, and the times at which KeepStep recently took the node back
        # (``returns``). Both would delay the node's next check.
        checks_since_pass=0,
        returns=(),
    )
    change.log(NodeReason.CLEARED, f"{condition or 'all conditions'}: {reason}")


def _clear_suspicion(change: NodeChange) -> None:
    change.set(strikes=(), losses=())
    change.set_condition(ServerCondition.SUSPECT, None)
    change.set_condition(ServerCondition.FLAPPING, None)
