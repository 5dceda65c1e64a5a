"""Decides when a node gets an active check, and what follows from the result. PURE.

Invariants: a check under load starts only on a cordoned or suspect node without jobs; KeepStep
lifts its own cordon only after such a check has passed, unless it was a precaution or a drill; a
check without a result, or one that left out a GPU, proves nothing; a failed check never moves a
running job.

A check is either quick or under load. A ``change`` collects the updates to one node's record, and
``change.set`` replaces ``change.record`` with an updated copy. In a record, ``automatic`` is
KeepStep's own cordon, ``manual`` is a person's, and ``seen`` is the node as Ray last listed it,
with a new id after each restart. A strike is a failure of a job that counts against the node. A
fault is a condition that calls for a cordon. A return is when KeepStep lifts its own cordon.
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
SHARED_SERVICE_CHECKS = frozenset({"storage"})
# Checks that a job on the node can cause to fail.
JOB_SENSITIVE_CHECKS = frozenset({"launch", "disk", "shared_memory", "gpu", "network"})
NO_RESULT_REMEDIES = {
    CheckStatus.UNKNOWN: "Look for a driver or a file system that hangs.",
    CheckStatus.BUSY: "End the programs that use its GPUs, or reboot it.",
}


def request_due_check(
    change: NodeChange,
    report: HealthReport | None,
    new_strikes: Sequence[NodeStrike],
    busy: bool,
    is_needed: bool,
) -> None:
    """Ask for a check if one is due: before the node returns, after a failure, or before a job.

    The first case that applies wins: a node that KeepStep has cordoned is due to return, a job
    could not start on it, a job has failed on it, it is suspect, or its routine check is due.

    ``report``: from the node's monitor, if it has answered. ``busy``: jobs hold the node.
    ``is_needed``: a job cannot do without it, so it may return sooner.
    """
    record = change.record
    now = change.now
    if not record.reachable:
        # Drop the requests to a lost node. A person's request to clear its conditions would
        # otherwise hide what the monitor finds when it rejoins.
        change.set(pending_check=None, pending_clear=None)
    if (
        busy
        and record.cordon is None
        and record.pending_check
        and record.pending_check.level is CheckLevel.LOAD
    ):
        # A job has taken the node as a replacement, which waits for no check. Drop the check, or
        # new jobs would wait until that job ends.
        change.set(pending_check=None)
    # ``needs_repair``: its monitor still reports a fault, which no check can overrule.
    if not record.is_worker or record.pending_check or record.pending_clear or record.needs_repair:
        return
    # In the checks below, ``network`` adds an all-reduce with other nodes, and ``jobs_wait`` makes
    # new jobs wait for the result.
    has_gpus = record.seen.gpus > 0
    if record.automatic is not None:
        # KeepStep has cordoned it, and it must pass a check under load to return. A monitor that is
        # not ``settled`` is too new to have found the faults that take a few polls.
        is_monitor_ready = report is not None and report.settled
        is_due = not record.automatic.is_drill and now >= return_check_at(record, is_needed)
        if is_due and not busy and is_monitor_ready:
            change.set(
                pending_check=PendingCheck(CheckLevel.LOAD, now, network=True, jobs_wait=True)
            )
    elif any(strike.cause in LAUNCH_CAUSES for strike in new_strikes):
        change.set(pending_check=PendingCheck(CheckLevel.QUICK, now, jobs_wait=True))
    elif report is None or record.manual is not None or record.lacks_storage:
        return
    elif _is_strike_check_due(record, bool(new_strikes), now):
        change.set(
            pending_check=PendingCheck(CheckLevel.QUICK, now, network=has_gpus, jobs_wait=has_gpus)
        )
    elif not busy and _is_suspect_check_due(record, now):
        change.set(pending_check=PendingCheck(CheckLevel.LOAD, now, network=True, jobs_wait=True))
    elif _is_routine_check_due(record, busy, now):
        change.set(
            pending_check=PendingCheck(
                CheckLevel.QUICK, now, jobs_wait=has_gpus and not busy, routine=True
            )
        )


def _is_strike_check_due(record: NodeRecord, has_new_strike: bool, now: float) -> bool:
    """Return whether a job has failed on the node since its last check, which is a while ago."""
    last_check = record.last_check
    if last_check is None:
        return bool(record.strikes)
    is_unchecked = has_new_strike or any(strike.at > last_check.at for strike in record.strikes)
    return is_unchecked and now - last_check.at >= RETRY_S


def _is_routine_check_due(record: NodeRecord, busy: bool, now: float) -> bool:
    """Return whether the node's last check is too old, or from before its restart.

    A busy node only repeats a check that had no result. Otherwise that warning would stay until
    its job ends.
    """
    if busy and not any(
        condition.type == ServerCondition.CHECK_INCOMPLETE for condition in record.found
    ):
        return False
    last_check = record.last_check
    if last_check is None or last_check.node_id != record.seen.id:
        return True
    if last_check.status is CheckStatus.BUSY and not record.checks_since_pass:
        return not busy  # a job held the GPUs, so they are still unchecked
    # A check that did not pass is repeated after a backoff. After a pass the backoff is 0, and the
    # result stays valid for FRESH_S.
    interval_s = _retry_pause_s(record) or FRESH_S
    return now - last_check.at >= interval_s


def _is_suspect_check_due(record: NodeRecord, now: float) -> bool:
    """Return whether a check under load is due on a suspect node that still takes jobs.

    New jobs wait for such a check. So it comes only after ``PROBATION_S``, and at most once in
    ``FRESH_S``, or a job could block the node by forging strikes.
    """
    if record.suspicion is None:
        return False
    last_check = record.last_check
    load_checked_at = (
        last_check.at if last_check is not None and last_check.level is CheckLevel.LOAD else 0.0
    )
    return now >= max(record.suspicion.since + PROBATION_S, load_checked_at + FRESH_S)


def return_check_at(record: NodeRecord, is_needed: bool = False) -> float:
    """Return from when a node that KeepStep cordoned may be checked under load.

    The wait doubles with each recent return, and is longest for a node that was only under
    suspicion, because a check may miss its fault. ``is_needed``: a job cannot do without the node,
    which limits the wait.
    """
    assert record.automatic is not None
    recent_returns = count_returns(record, record.automatic.at)
    is_suspected = any(
        condition.type in (ServerCondition.SUSPECT, ServerCondition.FLAPPING)
        for condition in record.found
    )
    if is_suspected:
        wait_s = PROBATION_S
    elif recent_returns:
        wait_s = RETRY_S
    else:
        wait_s = 0.0
    wait_s *= 2.0**recent_returns
    if is_needed:
        wait_s = min(wait_s, PROBATION_S)
    elif recent_returns >= MAX_RETURNS:
        wait_s = DAY
    retry_at = record.last_check.at + _retry_pause_s(record) if record.last_check else 0.0
    return max(record.automatic.at + wait_s, retry_at)


def count_returns(record: NodeRecord, until: float) -> int:
    """Return how often KeepStep took the node back in the week before ``until``."""
    return len([at for at in record.returns if until - at < RETURNS_WINDOW_S])


def _retry_pause_s(record: NodeRecord) -> float:
    """Return the pause after a check that did not pass, which doubles each time; else 0."""
    if not record.checks_since_pass:
        return 0.0
    doublings = min(record.checks_since_pass - 1, 10)
    return min(FRESH_S, RETRY_S * 2.0**doublings)


def is_blocking_jobs(record: NodeRecord, now: float) -> bool:
    """Return whether new jobs wait for the node's check."""
    check = record.pending_check
    if check is None or not check.jobs_wait:
        return False
    # They wait for the end of a check under load, but only briefly for a quick one.
    return check.level is CheckLevel.LOAD or abs(now - check.at) < JOBS_WAIT_S


def awaits_first_check(record: NodeRecord, now: float) -> bool:
    """Return whether a GPU node has just joined and has had no check since.

    Its monitor needs a moment before it can run one.
    """
    checked = record.last_check is not None and record.last_check.node_id == record.seen.id
    return record.seen.gpus > 0 and not checked and abs(now - record.seen_since) < JOBS_WAIT_S


def finish_check(change: NodeChange, results: tuple[CheckResult, ...], busy: bool) -> None:
    """Apply the results of the pending check: record failures, log it, and take the node back.

    The node returns only if it has passed a check under load, and no fault is left. ``busy``: jobs
    hold the node.
    """
    before = change.record
    request = change.record.pending_check
    assert request is not None
    is_under_load = request.level is CheckLevel.LOAD
    check = FinishedCheck(request.level, change.now, before.seen.id, results)
    # If jobs could not start on the node, any failed check is more likely the node's own fault.
    launches_fail = any(strike.cause in LAUNCH_CAUSES for strike in before.strikes)
    # On a node that KeepStep has cordoned, only a pass under load ends an earlier failure.
    may_clear_failures = is_under_load or before.automatic is None
    for result in results:
        if result.status is CheckStatus.FAILED:
            is_proven = _proves_fault(result, before, launches_fail, busy)
            _record_failure(change, result, proven=is_proven)
        elif result.status is CheckStatus.PASSED and may_clear_failures:
            # None ends the condition.
            change.set_condition(ServerCondition.CHECK_FAILED, None, result.name)
    # A check that once failed must pass. It is not enough that it was skipped.
    still_failed = any(fault.type == ServerCondition.CHECK_FAILED for fault in change.record.faults)
    passed = check.status is CheckStatus.PASSED and not (still_failed and is_under_load)
    # GPUs that a job holds are no sign of trouble. They get their check when the node is idle.
    is_postponed = check.status is CheckStatus.BUSY and busy
    change.set(pending_check=None, last_check=check)
    if not is_postponed:
        change.set(checks_since_pass=0 if passed else before.checks_since_pass + 1)
    is_routine_pass = passed and request.routine and not before.checks_since_pass
    if not is_routine_pass:
        change.log(NodeReason.CHECK_ENDED, _summarize_check(check))
    # A missing result gets a warning only if the check before did not pass either.
    incomplete = (
        _incomplete_condition(check) if before.checks_since_pass and not is_postponed else None
    )
    change.set_condition(ServerCondition.CHECK_INCOMPLETE, incomplete)
    # Only results that depend on the node alone decide whether it returns.
    own_results = tuple(one for one in results if not _depends_on_others(one, launches_fail))
    has_node_passed = replace(check, results=own_results).status is CheckStatus.PASSED
    if (
        has_node_passed
        and is_under_load
        and before.reachable
        and not (still_failed or before.needs_repair)
    ):
        _take_back(change)


def _proves_fault(failed: CheckResult, record: NodeRecord, launches_fail: bool, busy: bool) -> bool:
    """Return whether a failed check is the node's own fault, not that of a service or a job.

    ``launches_fail``: the node has strikes for jobs that could not start. ``busy``: jobs hold it.
    """
    # An outage of the storage fails this check on all nodes. But if jobs cannot start on this
    # suspect node, it may lack the mount.
    if failed.name in SHARED_SERVICE_CHECKS:
        return launches_fail and record.suspicion is not None
    # A job can make some checks fail, so on a busy node those count only if launches fail too.
    return launches_fail or not busy or failed.name not in JOB_SENSITIVE_CHECKS


def _record_failure(change: NodeChange, result: CheckResult, proven: bool) -> None:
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
    """Return a warning about the first part of a check that had no result; None if all had one."""
    for result in check.results:
        remedy = NO_RESULT_REMEDIES.get(result.status)
        if remedy:
            message = f"Its {result.name} check has no result: {result.message}"
            return ServerCondition.CHECK_INCOMPLETE.condition(
                HealthAction.WARN, "NoResult", message, remedy, check.at
            )
    return None


def _depends_on_others(result: CheckResult, launches_fail: bool) -> bool:
    """Return whether a result depends on other machines, and so must not keep this node out.

    Storage does count if jobs cannot start: the node may lack the mount.
    """
    if result.name in SHARED_SERVICE_CHECKS and not launches_fail:
        return True
    return result.name == "network" and result.status == CheckStatus.UNKNOWN


def _summarize_check(check: FinishedCheck) -> str:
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
    """After a passed check under load, clear the node's past failures and lift KeepStep's cordon.

    ``losses``: the times at which Ray recently lost the node. A person's cordon stays in place.
    """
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
