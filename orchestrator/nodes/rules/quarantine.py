"""The state machine that takes a sick node out of service, and brings it back. PURE.

    in service --a fault--> FAULTY, or PROBATION if the server found it
    FAULTY --the fault ends or is cleared--> PROBATION
    PROBATION --its wait is over, and it has no jobs--> CHECKING
    CHECKING --it passes--> in service
    CHECKING --any other result--> PROBATION
    any state --its monitor reports a fault--> FAULTY
    in service --a played fault--> DRILL --it ends--> in service

The machine acts on the conditions that hold now, and never touches a person's cordon.
"""

from dataclasses import replace

from orchestrator.nodes.model.node import DesiredNodeState
from orchestrator.nodes.model.records import (
    DAY,
    EVENT_OF,
    KEEPSTEP,
    CheckTrigger,
    NodeChange,
    NodeReason,
    NodeRecord,
    PendingCheck,
    Quarantine,
    QuarantineState,
    RepairState,
    ServerCondition,
)
from orchestrator.nodes.rules.checks import PROBATION_S, RETRY_S, NodeFacts, retry_check_at
from workers.contract.health import GPU_DRILL, CheckLevel, Condition, HealthAction

MAX_RETURNS = 5  # after so many within the window, the node stays out for a day each time
RETURNS_WINDOW_S = 7 * DAY
# The drill ``gpu`` ends when the node's jobs have left, but within these limits.
DRILL_MIN_S = 10.0
DRILL_MAX_S = 600.0


def advance_quarantine(change: NodeChange, facts: NodeFacts, may_cordon: bool) -> None:
    """Move a node to its next state, and make KeepStep's cordon match its worst fault.

    ``may_cordon``: False if the circuit breaker allows no new cordon or drain of this node.
    """
    record = change.record
    drill_s = DRILL_MAX_S if facts.is_busy else DRILL_MIN_S
    if record.drill_at is not None and change.now - record.drill_at >= drill_s:
        change.set(drill_at=None)
    if record.automatic is None and not (record.faults and record.reachable and may_cordon):
        return
    state = _find_next_state(record, facts, change.now)
    if state is None:
        _return_to_service(change)
        return
    _keep_out(change, state, may_cordon)
    if state is QuarantineState.CHECKING and record.pending_check is None:
        change.set(pending_check=PendingCheck(CheckTrigger.RETURN, CheckLevel.LOAD, change.now))


def _find_next_state(record: NodeRecord, facts: NodeFacts, now: float) -> QuarantineState | None:
    """Return the node's next state. None: it returns to service."""
    quarantine = record.automatic
    if record.needs_repair:
        return QuarantineState.FAULTY
    if quarantine is None:
        return QuarantineState.PROBATION if _list_real_faults(record) else QuarantineState.DRILL
    match quarantine.state:
        case QuarantineState.DRILL if not _list_real_faults(record):
            return QuarantineState.DRILL if record.faults or record.drill_at else None
        case QuarantineState.CHECKING if record.pending_check:
            return QuarantineState.CHECKING
        case QuarantineState.CHECKING:
            return None if _has_passed(record, quarantine) else QuarantineState.PROBATION
        case _ if _is_check_due(record, facts, now):
            return QuarantineState.CHECKING
    return QuarantineState.PROBATION


def _list_real_faults(record: NodeRecord) -> list[Condition]:
    return [fault for fault in record.faults if fault.drill != GPU_DRILL]


def _has_passed(record: NodeRecord, quarantine: Quarantine) -> bool:
    """Return whether the check of this state has passed.

    A part that failed earlier and was now skipped still has its fault.
    """
    check = record.last_check
    is_new = check is not None and check.at >= quarantine.entered_at
    return bool(check and is_new and check.clears_node and not record.faults)


def _is_check_due(record: NodeRecord, facts: NodeFacts, now: float) -> bool:
    if record.repair_state is RepairState.RUNNING:
        return False
    if record.pending_check:  # a person may ask for it sooner
        return record.pending_check.level is CheckLevel.LOAD
    # A monitor that is not settled is too new to have found the faults that take a few polls.
    is_monitor_ready = facts.report is not None and facts.report.settled
    is_idle = record.is_worker and not facts.is_busy and record.clear_requested_at is None
    return is_monitor_ready and is_idle and now >= probation_ends_at(record, facts.is_needed)


def probation_ends_at(record: NodeRecord, is_needed: bool = False) -> float:
    """Return from when a node in quarantine may be checked under load, in Unix seconds.

    The wait doubles with each recent return. It is longest for a node that is only suspect,
    because a check may miss its fault. ``is_needed``: a job cannot do without the node.
    """
    assert record.automatic is not None
    if record.repair_state is RepairState.VERIFYING:  # repairs have their own limits
        return retry_check_at(record)
    returns = count_returns(record)
    is_flapping = record.has_condition(ServerCondition.FLAPPING) and not is_needed
    if is_flapping or record.has_condition(ServerCondition.SUSPECT):
        wait_s = PROBATION_S * 2.0**returns
    else:
        wait_s = RETRY_S * 2.0**returns if returns else 0.0
    if is_needed:
        wait_s = min(wait_s, PROBATION_S)
    elif returns >= MAX_RETURNS:
        wait_s = DAY
    return max(record.automatic.at + wait_s, retry_check_at(record))


def count_returns(record: NodeRecord) -> int:
    """Return how often KeepStep took the node back in the week before its quarantine."""
    assert record.automatic is not None
    return sum(record.automatic.at - at < RETURNS_WINDOW_S for at in record.returns)


def _keep_out(change: NodeChange, state: QuarantineState, may_cordon: bool) -> None:
    """Enter or keep ``state``. Jobs must leave only while a fault calls for that."""
    old = change.record.automatic
    faults = change.record.faults
    was_draining = old is not None and old.desired is DesiredNodeState.DRAINING
    drains = (
        bool(faults) and faults[0].action is HealthAction.DRAIN and (may_cordon or was_draining)
    )
    desired = DesiredNodeState.DRAINING if drains else DesiredNodeState.CORDONED
    entered_at = old.entered_at if old and old.state is state else change.now
    becomes_real = old and old.state is QuarantineState.DRILL and state is not old.state
    if old and not becomes_real and (was_draining or not drains):
        change.set(automatic=replace(old, desired=desired, state=state, entered_at=entered_at))
        return
    reason = (_list_real_faults(change.record) or faults)[0].message
    change.set(automatic=Quarantine(desired, KEEPSTEP, reason, change.now, None, state, entered_at))
    change.log(EVENT_OF[desired], reason)


def _return_to_service(change: NodeChange) -> None:
    record = change.record
    was_drill = record.quarantine_state is QuarantineState.DRILL
    returns = record.returns if was_drill else (*record.returns, change.now)[-MAX_RETURNS:]
    change.set(automatic=None, uncordoned_at=change.now, returns=returns)
    if record.manual is None:
        why = "the drill has ended" if was_drill else "it passed a check under load"
        change.log(NodeReason.UNCORDONED, why)
