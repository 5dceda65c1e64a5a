"""Decides when a node gets an active check, and what follows from the result. PURE.

Invariants: a check under load starts only on a cordoned node without jobs; KeepStep lifts its own cordon only after such a check has
passed; a check without a result proves nothing; a failed check never moves a running job.
"""

from __future__ import annotations

from collections.abc import Sequence

from orchestrator.core.nodes.records import DAY, Check, CheckRequest, Finding, NodeChange, NodeReason, NodeRecord, Strike
from orchestrator.core.nodes.suspects import LAUNCH_CAUSES
from workers.contract.health import CheckLevel, CheckResult, CheckStatus, HealthAction, HealthReport

FRESH_S = 3600.0  # a pass counts as the check before each job that starts within this time
JOBS_WAIT_S = 30.0  # for a quick check, at most
RETRY_S = 60.0  # after a check that did not pass; doubles each time, up to FRESH_S
PROBATION_S = 600.0  # a check may miss what made a node suspect, so it stays out this long; doubles with each recent return
MAX_RETURNS, RETURNS_WINDOW_S = 5, 7 * DAY  # after so many, only a person takes the node back
SHARED = frozenset({"storage"})  # checks that fail on healthy nodes too, when something that all nodes use is down


def request(change: NodeChange, report: HealthReport | None, new_strikes: Sequence[Strike], busy: bool) -> None:
    """Ask for a check if one is due: before the node returns, after a failure, or before its next job. ``busy``: jobs hold the node."""
    record, now = change.record, change.now
    if not record.reachable:
        change.set(pending_check=None)
    if not record.is_worker or record.pending_check or record.pending_clear or record.needs_repair:
        return
    gpus, last = record.seen.gpus > 0, record.last_check
    if record.automatic is not None:
        due = return_check_at(record)
        if due is not None and now >= due and not busy and report is not None and report.settled:
            change.set(pending_check=CheckRequest(CheckLevel.LOAD, now, network=True, jobs_wait=True))
    elif any(strike.cause in LAUNCH_CAUSES for strike in new_strikes):
        change.set(pending_check=CheckRequest(CheckLevel.QUICK, now, jobs_wait=True))
    elif report is None or record.manual is not None:
        return
    elif new_strikes and (last is None or now - last.at >= RETRY_S):
        change.set(pending_check=CheckRequest(CheckLevel.QUICK, now, network=gpus, jobs_wait=gpus))
    elif not busy and (last is None or last.node_id != record.seen.id or now - last.at >= (_retry_s(record) or FRESH_S)):
        change.set(pending_check=CheckRequest(CheckLevel.QUICK, now, jobs_wait=gpus, routine=True))


def return_check_at(record: NodeRecord) -> float | None:
    """Return from when a node that KeepStep cordoned may be checked under load. None: only if a person asks."""
    assert record.automatic is not None
    returns = sum(record.automatic.at - at < RETURNS_WINDOW_S for at in record.returns)
    if returns >= MAX_RETURNS:
        return None
    suspected = any(c.type in (Finding.SUSPECT, Finding.FLAPPING) for c in record.found)
    wait_s = (PROBATION_S if suspected else RETRY_S if returns else 0.0) * 2.0**returns
    return max(record.automatic.at + wait_s, record.last_check.at + _retry_s(record) if record.last_check else 0.0)


def _retry_s(record: NodeRecord) -> float:
    return min(FRESH_S, RETRY_S * 2.0 ** min(record.missed_checks - 1, 10)) if record.missed_checks else 0.0


def jobs_wait(record: NodeRecord, now: float) -> bool:
    """Return whether new jobs wait for the node's check."""
    check = record.pending_check
    return check is not None and check.jobs_wait and (check.level is CheckLevel.LOAD or abs(now - check.at) < JOBS_WAIT_S)


def finish(change: NodeChange, results: tuple[CheckResult, ...]) -> None:
    """Apply the results of the pending check."""
    record, now, asked = change.record, change.now, change.record.pending_check
    assert asked is not None
    check = Check(asked.level, now, record.seen.id, results)
    passed = check.status is CheckStatus.PASSED
    change.set(pending_check=None, last_check=check, missed_checks=0 if passed else record.missed_checks + 1)
    worst = [] if passed else [result for result in results if result.status is check.status]
    details = "; ".join(f"{result.name}: {result.message}" for result in worst)
    if not (passed and asked.routine and not record.missed_checks):
        outcome = "had no result" if check.status is CheckStatus.UNKNOWN else check.status
        change.log(NodeReason.CHECK_ENDED, f"the {asked.level} check {outcome}{'' if passed else f' ({details})'}")
    if check.status is CheckStatus.FAILED:
        action = HealthAction.WARN if all(result.name in SHARED for result in worst) else HealthAction.CORDON
        message = f"It failed the {worst[0].name} check: {worst[0].message}"
        remedy, others = "Repair what the check found.", details if len(worst) > 1 else ""
        change.find(Finding.CHECK_FAILED, Finding.CHECK_FAILED.condition(action, worst[0].name, message, remedy, now, others))
    elif passed and (asked.level is CheckLevel.LOAD or record.automatic is None):
        change.find(Finding.CHECK_FAILED, None)
        change.set(ignored=tuple(key for key in record.ignored if key[0] != Finding.CHECK_FAILED))
    if passed and asked.level is CheckLevel.LOAD and record.reachable and not record.needs_repair:
        _take_back(change)


def _take_back(change: NodeChange) -> None:
    record = change.record
    change.set(found=(), strikes=(), losses=())
    if record.automatic is not None:
        change.set(automatic=None, returns=(*record.returns, change.now)[-MAX_RETURNS:])
        if record.manual is None:
            change.log(NodeReason.UNCORDONED, "it passed a check under load")
