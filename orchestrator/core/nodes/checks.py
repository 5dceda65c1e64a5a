"""Decides when a node gets an active check, and what follows from the result. PURE.

Invariants: a check under load starts only on a cordoned or suspect node without jobs; KeepStep
lifts its own cordon only after such a check has passed, unless it was a precaution; a check without
a result proves nothing; a failed check never moves a running job.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from orchestrator.core.nodes.records import (
    DAY,
    FinishedCheck,
    NodeChange,
    NodeReason,
    NodeRecord,
    NodeStrike,
    PendingCheck,
    ServerCondition,
)
from orchestrator.core.nodes.suspects import LAUNCH_CAUSES
from workers.contract.health import (
    CheckLevel,
    CheckResult,
    CheckStatus,
    Condition,
    HealthAction,
    HealthReport,
)

FRESH_S = 3600.0  # a pass counts as the check before each job that starts within this time
JOBS_WAIT_S = 30.0  # for a quick check, at most
RETRY_S = 60.0  # after a check that did not pass; doubles each time, up to FRESH_S
# A check may miss what made a node suspect, so it stays out this long; doubles with each recent
# return.
PROBATION_S = 600.0
# After so many, the node stays out for a day each time.
MAX_RETURNS = 5
RETURNS_WINDOW_S = 7 * DAY
# Checks that fail on healthy nodes too, when something that all nodes use is down.
SHARED = frozenset({"storage"})
# Checks that a job on the node can cause to fail.
DISTURBED = frozenset({"launch", "disk", "shared_memory", "gpu", "network"})


def request_due_check(
    change: NodeChange,
    report: HealthReport | None,
    new_strikes: Sequence[NodeStrike],
    busy: bool,
    is_needed: bool,
) -> None:
    """Ask for a check if one is due: before the node returns, after a failure, or before its next
    job.

    ``busy``: jobs hold the node.
    """
    record = change.record
    now = change.now
    if not record.reachable:
        # A late clear would hide what the monitor finds when it rejoins.
        change.set(pending_check=None, pending_clear=None)
    if (
        busy
        and record.cordon is None
        and record.pending_check
        and record.pending_check.level is CheckLevel.LOAD
    ):
        # Replacements wait for no check, and new jobs must not wait for their end.
        change.set(pending_check=None)
    if not record.is_worker or record.pending_check or record.pending_clear or record.needs_repair:
        return
    gpus = record.seen.gpus > 0
    last = record.last_check
    if record.automatic is not None:
        if (
            now >= return_check_at(record, is_needed)
            and not busy
            and report is not None
            and report.settled
        ):
            change.set(
                pending_check=PendingCheck(CheckLevel.LOAD, now, network=True, jobs_wait=True)
            )
    elif any(strike.cause in LAUNCH_CAUSES for strike in new_strikes):
        change.set(pending_check=PendingCheck(CheckLevel.QUICK, now, jobs_wait=True))
    elif report is None or record.manual is not None or record.lacks_storage:
        return
    elif new_strikes and (last is None or now - last.at >= RETRY_S):
        change.set(pending_check=PendingCheck(CheckLevel.QUICK, now, network=gpus, jobs_wait=gpus))
    elif not busy and _suspect_is_due(record, now):
        change.set(pending_check=PendingCheck(CheckLevel.LOAD, now, network=True, jobs_wait=True))
    elif _routine_is_due(record, busy, now):
        change.set(
            pending_check=PendingCheck(
                CheckLevel.QUICK, now, jobs_wait=gpus and not busy, routine=True
            )
        )


def _routine_is_due(record: NodeRecord, busy: bool, now: float) -> bool:
    """A busy node only repeats a check that had no result.

    Otherwise that warning would stay until its job ends.
    """
    if busy and not any(
        condition.type == ServerCondition.CHECK_INCOMPLETE for condition in record.found
    ):
        return False
    last = record.last_check
    return (
        last is None
        or last.node_id != record.seen.id
        or now - last.at >= (_retry_s(record) or FRESH_S)
    )


def _suspect_is_due(record: NodeRecord, now: float) -> bool:
    """Return whether to check a suspect node that still takes jobs under load.

    The pause keeps forged strikes from blocking it.
    """
    if record.suspicion is None:
        return False
    last = record.last_check
    tried_at = last.at if last is not None and last.level is CheckLevel.LOAD else 0.0
    return now >= max(record.suspicion.since + PROBATION_S, tried_at + FRESH_S)


def return_check_at(record: NodeRecord, is_needed: bool = False) -> float:
    """Return from when a node that KeepStep cordoned may be checked under load.

    ``is_needed``: see ``availability.find_needed_nodes``.
    """
    assert record.automatic is not None
    returns = count_returns(record, record.automatic.at)
    suspected = any(
        c.type in (ServerCondition.SUSPECT, ServerCondition.FLAPPING) for c in record.found
    )
    wait_s = (PROBATION_S if suspected else RETRY_S if returns else 0.0) * 2.0**returns
    if is_needed:
        wait_s = min(wait_s, PROBATION_S)
    elif returns >= MAX_RETURNS:
        wait_s = DAY
    return max(
        record.automatic.at + wait_s,
        record.last_check.at + _retry_s(record) if record.last_check else 0.0,
    )


def count_returns(record: NodeRecord, until: float) -> int:
    return sum(until - at < RETURNS_WINDOW_S for at in record.returns)


def _retry_s(record: NodeRecord) -> float:
    return (
        min(FRESH_S, RETRY_S * 2.0 ** min(record.checks_since_pass - 1, 10))
        if record.checks_since_pass
        else 0.0
    )


def is_blocking_jobs(record: NodeRecord, now: float) -> bool:
    """Return whether new jobs wait for the node's check."""
    check = record.pending_check
    return (
        check is not None
        and check.jobs_wait
        and (check.level is CheckLevel.LOAD or abs(now - check.at) < JOBS_WAIT_S)
    )


def awaits_first_check(record: NodeRecord, now: float) -> bool:
    """Return whether a GPU node has just joined and has had no check since.

    Its monitor needs a moment before it can run one.
    """
    checked = record.last_check is not None and record.last_check.node_id == record.seen.id
    return record.seen.gpus > 0 and not checked and abs(now - record.seen_since) < JOBS_WAIT_S


def finish_check(change: NodeChange, results: tuple[CheckResult, ...], busy: bool) -> None:
    """Apply the results of the pending check. ``busy``: jobs hold the node."""
    before = change.record
    now = change.now
    asked = change.record.pending_check
    assert asked is not None
    check = FinishedCheck(asked.level, now, before.seen.id, results)
    launches_fail = any(strike.cause in LAUNCH_CAUSES for strike in before.strikes)
    for result in results:
        if result.status is CheckStatus.FAILED:
            _fail(change, result, proven=_proves_fault(result, before, launches_fail, busy))
        elif result.status is CheckStatus.PASSED and (
            asked.level is CheckLevel.LOAD or before.automatic is None
        ):
            change.set_condition(ServerCondition.CHECK_FAILED, None, result.name)
    # A check that once failed must pass. It is not enough that it was skipped.
    still_failed = any(fault.type == ServerCondition.CHECK_FAILED for fault in change.record.faults)
    passed = check.status is CheckStatus.PASSED and not (
        still_failed and asked.level is CheckLevel.LOAD
    )
    change.set(
        pending_check=None,
        last_check=check,
        checks_since_pass=0 if passed else before.checks_since_pass + 1,
    )
    if not (passed and asked.routine and not before.checks_since_pass):
        change.log(NodeReason.CHECK_ENDED, _summary(check))
    change.set_condition(
        ServerCondition.CHECK_INCOMPLETE,
        _incomplete_condition(check) if before.checks_since_pass else None,
    )
    own = replace(
        check,
        results=tuple(
            result for result in results if not _depends_on_others(result, launches_fail)
        ),
    )
    if (
        own.status is CheckStatus.PASSED
        and asked.level is CheckLevel.LOAD
        and before.reachable
        and not (still_failed or before.needs_repair)
    ):
        _take_back(change)


def _proves_fault(failed: CheckResult, record: NodeRecord, launches_fail: bool, busy: bool) -> bool:
    if failed.name in SHARED:  # the node may lack the mount
        return launches_fail and record.suspicion is not None
    return launches_fail or not busy or failed.name not in DISTURBED


def _fail(change: NodeChange, result: CheckResult, proven: bool) -> None:
    """Record a failed check.

    Unless it is ``proven`` to be the node's fault, now or earlier, this only warns.
    """
    kind = ServerCondition.CHECK_FAILED
    message = f"It failed the {result.name} check: {result.message}"
    proven = proven or any(
        (fault.type, fault.subject) == (kind, result.name) for fault in change.record.faults
    )
    action = HealthAction.CORDON if proven else HealthAction.WARN
    change.set_condition(
        kind,
        kind.condition(action, "Failed", message, "Repair what the check found.", change.now),
        result.name,
    )


def _incomplete_condition(check: FinishedCheck) -> Condition | None:
    result = next(
        (result for result in check.results if result.status is CheckStatus.UNKNOWN), None
    )
    if result is None:
        return None
    message = f"Its {result.name} check has no result: {result.message}"
    remedy = "Look for a driver or a file system that hangs."
    return ServerCondition.CHECK_INCOMPLETE.condition(
        HealthAction.WARN, "NoResult", message, remedy, check.at
    )


def _depends_on_others(result: CheckResult, launches_fail: bool) -> bool:
    """Return whether the result must not keep a node out.

    Storage does count if jobs cannot start: the node may lack the mount.
    """
    return (result.name in SHARED and not launches_fail) or (result.name, result.status) == (
        "network",
        CheckStatus.UNKNOWN,
    )


def _summary(check: FinishedCheck) -> str:
    if check.status is CheckStatus.PASSED:
        return f"the {check.level} check passed"
    details = "; ".join(
        f"{result.name}: {result.message}"
        for result in check.results
        if result.status is check.status
    )
    return (
        f"the {check.level} check "
        f"{'failed' if check.status is CheckStatus.FAILED else 'had no result'} ({details})"
    )


def _take_back(change: NodeChange) -> None:
    record = change.record
    change.set(strikes=(), losses=())
    if record.automatic is not None:
        change.set(
            automatic=None,
            uncordoned_at=change.now,
            returns=(*record.returns, change.now)[-MAX_RETURNS:],
        )
        if record.manual is None:
            change.log(NodeReason.UNCORDONED, "it passed a check under load")
