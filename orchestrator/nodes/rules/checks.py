"""Decides when a node in service gets a check, and records the results of all checks. PURE.

A check without a result, or one that left out a GPU, proves nothing. A failed check never moves a
running job.
"""

from dataclasses import dataclass

from orchestrator.nodes.model.records import (
    SHARED_STORAGE_CHECK,
    CheckTrigger,
    FinishedCheck,
    NodeChange,
    NodeReason,
    NodeRecord,
    PendingCheck,
    ServerCondition,
)
from orchestrator.nodes.rules.suspects import LAUNCH_CAUSES, STORAGE_CAUSES
from workers.contract.health import CheckLevel, CheckResult, CheckStatus, HealthAction, HealthReport

FRESH_S = 3600.0  # a pass counts as the check before each job that starts within this time
JOBS_WAIT_S = 30.0  # for a quick check, at most
RETRY_S = 60.0  # after a check that did not pass; doubles each time, up to FRESH_S
PROBATION_S = 600.0  # before a suspect node gets its check under load
# Checks that a job on the node can cause to fail.
JOB_SENSITIVE_CHECKS = frozenset({"launch", "disk", "shared_memory", "gpu", "network"})
NO_RESULT_REMEDIES = {
    CheckStatus.UNKNOWN: "Look for a driver or a file system that hangs.",
    CheckStatus.BUSY: "End the programs that use its GPUs, or reboot it.",
}


@dataclass(frozen=True)
class NodeFacts:
    """What a pass knows about a node besides its record."""

    report: HealthReport | None  # None: its monitor has not answered
    is_busy: bool  # jobs hold it
    is_needed: bool  # some job cannot do without it
    needs_first_check: bool  # before its first job


def request_due_check(change: NodeChange, facts: NodeFacts) -> None:
    """Ask for the most urgent check that is due, unless the node is in quarantine."""
    record = change.record
    if record.automatic or record.clear_requested_at or record.needs_repair or not record.is_worker:
        return
    pending = record.pending_check
    if pending and pending.level is CheckLevel.LOAD:
        # A replacement waits for no check. Drop it, or new jobs would wait until that job ends.
        if facts.is_busy and record.cordon is None:
            change.set(pending_check=None)
    elif change.before.storage_mount not in (None, record.storage_mount):
        change.set(pending_check=PendingCheck(CheckTrigger.RETRY, CheckLevel.QUICK, change.now))
    elif pending is None and (trigger := _find_trigger(change, facts)):
        level = CheckLevel.LOAD if trigger is CheckTrigger.SUSPICION else CheckLevel.QUICK
        change.set(pending_check=PendingCheck(trigger, level, change.now))


def _find_trigger(change: NodeChange, facts: NodeFacts) -> CheckTrigger | None:
    record = change.record
    now = change.now
    last = record.last_check
    new_strikes = [strike for strike in record.strikes if strike not in change.before.strikes]
    if any(strike.cause in LAUNCH_CAUSES for strike in new_strikes):
        return CheckTrigger.FAILED_START
    if record.manual:
        return None
    is_unchecked = last is None or last.node_id != record.seen.id
    if is_unchecked and facts.needs_first_check and not facts.is_busy:
        return CheckTrigger.JOINED
    checked_at = last.at if last else 0.0
    may_repeat = now - checked_at >= RETRY_S
    if record.lacks_storage:
        return CheckTrigger.RETRY if may_repeat else None
    if facts.report is None:
        return None
    if may_repeat and (new_strikes or any(strike.at > checked_at for strike in record.strikes)):
        return CheckTrigger.STRIKE
    is_due = now >= (retry_check_at(record) or checked_at + FRESH_S)
    if facts.is_busy:  # otherwise this warning would stay until the job ends
        is_incomplete = record.has_condition(ServerCondition.CHECK_INCOMPLETE)
        return CheckTrigger.RETRY if is_due and is_incomplete else None
    # New jobs wait for a check under load, so a job that keeps crashing must not cause many.
    loaded_at = checked_at if last and last.level is CheckLevel.LOAD else 0.0
    suspicion = record.suspicion
    if suspicion and now >= max(suspicion.since + PROBATION_S, loaded_at + FRESH_S):
        return CheckTrigger.SUSPICION
    was_postponed = last and last.status is CheckStatus.BUSY and not record.checks_since_pass
    return CheckTrigger.ROUTINE if is_unchecked or was_postponed or is_due else None


def retry_check_at(record: NodeRecord) -> float:
    """Return when a check that did not pass may be repeated, in Unix seconds; 0 after a pass."""
    if record.last_check is None or not record.checks_since_pass:
        return 0.0
    doublings = min(record.checks_since_pass - 1, 10)
    return record.last_check.at + min(FRESH_S, RETRY_S * 2.0**doublings)


def is_blocking_jobs(record: NodeRecord, now: float) -> bool:
    """Return whether new jobs wait for the node's check. For a quick one, they wait briefly."""
    check = record.pending_check
    if check is None or check.level is CheckLevel.LOAD:
        return check is not None
    guards_gpus = record.seen.gpus and check.trigger in (CheckTrigger.STRIKE, CheckTrigger.ROUTINE)
    is_urgent = check.trigger in (CheckTrigger.JOINED, CheckTrigger.FAILED_START)
    return bool(is_urgent or guards_gpus) and abs(now - check.at) < JOBS_WAIT_S


def includes_network(record: NodeRecord, check: PendingCheck) -> bool:
    """Return whether the check includes an all-reduce with other nodes."""
    is_gpu_strike = check.trigger is CheckTrigger.STRIKE and record.seen.gpus > 0
    return check.level is CheckLevel.LOAD or check.trigger is CheckTrigger.REQUEST or is_gpu_strike


def finish_check(change: NodeChange, results: tuple[CheckResult, ...], is_busy: bool) -> None:
    """Turn the results of the pending check into conditions. A pass under load ends suspicion."""
    before = change.record
    request = before.pending_check
    assert request is not None
    check = FinishedCheck(request.level, change.now, before.seen.id, results)
    change.set(pending_check=None, last_check=check)
    # In quarantine, only a pass under load ends an earlier failure.
    may_end_failures = request.level is CheckLevel.LOAD or before.automatic is None
    for result in results:
        if result.name == SHARED_STORAGE_CHECK:
            _record_shared_storage(change, result)
        elif result.status is CheckStatus.FAILED:
            _record_failure(change, result, is_busy)
        elif result.status is CheckStatus.PASSED and may_end_failures:
            change.set_condition(ServerCondition.CHECK_FAILED, None, result.name)
    if check.clears_node:
        change.set(strikes=(), losses=())
    # A part that once failed must pass. It is not enough that it was skipped.
    still_fails = any(fault.type == ServerCondition.CHECK_FAILED for fault in change.record.faults)
    has_passed = check.status is CheckStatus.PASSED and not (still_fails and check.clears_node)
    # GPUs that a job holds are no sign of trouble. They get their check when the node is idle.
    if not (check.status is CheckStatus.BUSY and is_busy):
        change.set(checks_since_pass=0 if has_passed else before.checks_since_pass + 1)
        incomplete = _find_incomplete_part(check) if before.checks_since_pass else None
        _record_incomplete_part(change, incomplete)
    last_status = before.last_check.status if before.last_check else CheckStatus.PASSED
    is_routine = request.trigger in (CheckTrigger.JOINED, CheckTrigger.ROUTINE, CheckTrigger.RETRY)
    if not is_routine or check.status is not last_status:
        change.log(NodeReason.CHECK_ENDED, _summarize_check(check))


def _record_shared_storage(change: NodeChange, result: CheckResult) -> None:
    """Begin or end StorageNotShared. It is no fault, so it needs no check under load to end."""
    kind = ServerCondition.STORAGE_NOT_SHARED
    if result.status is CheckStatus.PASSED:
        change.set_condition(kind, None)
    elif result.status is CheckStatus.FAILED:
        remedy = "Mount the storage there, writable, or give the node the bucket's credentials."
        condition = kind.condition(
            HealthAction.WARN, kind.value, result.message, remedy, change.now
        )
        change.set_condition(kind, condition)
        # The monitor's own test of the storage says the same, less clearly.
        change.set_condition(ServerCondition.CHECK_FAILED, None, "storage")
        change.set(strikes=tuple(s for s in change.record.strikes if s.cause not in STORAGE_CAUSES))


def _record_failure(change: NodeChange, result: CheckResult, is_busy: bool) -> None:
    """Record a failed part. It only warns if the storage or a job may be the cause."""
    record = change.record
    kind = ServerCondition.CHECK_FAILED
    launches_fail = any(strike.cause in LAUNCH_CAUSES for strike in record.strikes)
    may_be_job = is_busy and result.name in JOB_SENSITIVE_CHECKS and not launches_fail
    was_proven = any((one.type, one.subject) == (kind, result.name) for one in record.faults)
    is_proven = was_proven or not (may_be_job or result.name == "storage")
    action = HealthAction.CORDON if is_proven else HealthAction.WARN
    message = f"It failed the {result.name} check: {result.message}"
    condition = kind.condition(
        action, "Failed", message, "Repair what the check found.", change.now
    )
    change.set_condition(kind, condition, result.name)


def _find_incomplete_part(check: FinishedCheck) -> CheckResult | None:
    return next((result for result in check.results if result.status in NO_RESULT_REMEDIES), None)


def _record_incomplete_part(change: NodeChange, result: CheckResult | None) -> None:
    kind = ServerCondition.CHECK_INCOMPLETE
    condition = None
    if result:
        message = f"Its {result.name} check has no result: {result.message}"
        remedy = NO_RESULT_REMEDIES[result.status]
        condition = kind.condition(HealthAction.WARN, "NoResult", message, remedy, change.now)
    change.set_condition(kind, condition)


def _summarize_check(check: FinishedCheck) -> str:
    if check.status is CheckStatus.PASSED:
        return f"the {check.level} check passed"
    outcome = "failed" if check.status is CheckStatus.FAILED else "had no result"
    details = "; ".join(f"{r.name}: {r.message}" for r in check.results if r.status is check.status)
    return f"the {check.level} check {outcome} ({details})"
