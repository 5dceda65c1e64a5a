"""PURE: restart budgets.

Each class of failure has its own, and a new step refills it. Only a limit on user errors counts
them all. Failures of the script end the job. Those of the infrastructure end at most the attempt:
the server then waits, and starts another one. Every failure that has a budget is recorded exactly
once, whatever follows from it.

Two failures are equal if they have the same ``signature``, which names the cause and its place. A
failure is excused if it says nothing about the script, as with a kill from outside. A drill is a
fault that is injected on purpose. A refusal with the outcome LOST ends only the attempt.
"""

import hashlib
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal, NamedTuple, Protocol

from keepstep.protocol.reasons import Reason
from keepstep.protocol.report import ProtectionLevel, RankPhase
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import Failure, FailureClass, Outcome, RankReport
from workers.contract.names import short_id
from workers.policy.diagnosis.protection import UNSEEN
from workers.policy.diagnosis.verdict import FailureVerdict, is_secondary_failure
from workers.policy.model.causes import OUTAGE_CAUSES, FailureCause
from workers.policy.model.group import Group

OUT_OF_MEMORY_BUDGET = 3
DISK_FULL_BUDGET = 3
EXCEPTIONS = (FailureCause.EXCEPTION, FailureCause.ILLEGAL_ACCESS)
ERRORS = (*EXCEPTIONS, FailureCause.EXIT_CODE)
CRASHES = (*ERRORS, FailureCause.SIGNAL, FailureCause.HANG)  # a node or the script may cause these
PAUSE_SHARE = 0.02  # of the time that the job has trained since its last error
LONGEST_PAUSE_S = 180.0
# At least this many crashes or hangs without a new step, if they differ in rank or place.
CRASH_BUDGET = 20
LONGEST_HANGING_S = 2 * 3600.0  # without a new step; then the job is suspended
SERIES_GAP_S = 3600.0  # longer than a pause between attempts plus the timeout of a collective
FAULT_SIGNATURE = "fault "  # begins that of a failure on a node with a known fault
MAX_FAULTY_NODES = 3  # under one job in FAULTY_NODES_S; more suggest that the job breaks them
FAULTY_NODES_S = 3600.0
KEPT_FAILURES = 100  # of each budget, beyond those that it may still count
BACK_OFF_S = 1.0  # delay after the first repeated failure; doubles with each further one
BACK_OFF_LONGEST_S = 60.0
QUICK_S = 30.0  # without reported steps, an equal failure within this time counts as no progress
LONGEST_SIGNATURE = 64  # characters; a job's row may hold thousands, and ranks choose their text
WAITS_FOR_DISK = "D"  # in /proc

# Other user errors end a job as ``UserError``.
USER_REASONS = {FailureCause.INCOMPLETE: Reason.INCOMPLETE}
# A restart would only repeat these, so they end the job whatever its budgets are.
FINAL_REASONS = {
    FailureCause.LOW_PROTECTION: Reason.USER_ERROR,
    FailureCause.AMBIGUOUS_STAGE: Reason.USER_ERROR,
    FailureCause.INTERNAL_ERROR: Reason.INTERNAL_ERROR,
}
STALLS: dict[str, str] = {
    FailureCause.HANG: "hung",
    FailureCause.NETWORK: "lost its network",
    FailureCause.HARDWARE: "had a GPU error",
}
RESTARTS_FORBIDDEN = "restart.enabled is false, so the script does not start again"
RESTARTS_SPENT = "--max-restarts {} allows no further start of the script"


class RestartRefusal(NamedTuple):
    """Why the ranks do not restart. With the outcome LOST, the job gets another attempt."""

    reason: Reason
    explanation: str
    outcome: Outcome = Outcome.FAILED


class RestartLimits(Protocol):
    """Limits from the spec of a job or a group."""

    @property
    def max_user_errors(self) -> int | Literal["auto"]: ...
    @property
    def max_infrastructure(self) -> int: ...


@dataclass(frozen=True)
class RestartBudget:
    """The budget of a failure class.

    ``max_same_failures``: this many equal failures in a row without a new step end the attempt.
    """

    paid_by: FailureClass  # this class's budget pays
    budget: Callable[[RestartLimits], int]  # restarts; see ``count_spent``
    max_same_failures: int
    # ``max_same_failures`` also applies to scripts that report no steps.
    applies_without_steps: bool = False
    remedy: Callable[[GroupSpec], str] = lambda spec: ""  # what the user can do about it


def _memory_advice(spec: GroupSpec) -> str:
    """Return advice on a lack of memory, to append to a refusal that has no final period."""
    requested = f"The job requests resources.memory_gb = {spec.resources.memory_gb:g} on each node"
    more = (
        "Allocate more memory" if spec.in_place else f"{requested}. Raise it and the node's limit"
    )
    return f". {more}, or use a smaller batch size, fewer data loader workers or less prefetching"


def _disk_advice(spec: GroupSpec) -> str:
    return ". Free some space there, or point checkpoint.storage or TMPDIR to a larger disk"


BUDGET_BY_CLASS: dict[FailureClass, RestartBudget] = {
    FailureClass.USER: RestartBudget(
        FailureClass.USER,
        lambda limits: 1 if limits.max_user_errors == "auto" else limits.max_user_errors,
        max_same_failures=2,
        applies_without_steps=True,
    ),
    FailureClass.OUT_OF_MEMORY: RestartBudget(
        FailureClass.OUT_OF_MEMORY,
        lambda limits: OUT_OF_MEMORY_BUDGET,
        max_same_failures=2,
        applies_without_steps=True,
        remedy=_memory_advice,
    ),
    FailureClass.DISK_FULL: RestartBudget(
        FailureClass.DISK_FULL,
        lambda limits: DISK_FULL_BUDGET,
        max_same_failures=2,
        applies_without_steps=True,
        remedy=_disk_advice,
    ),
    FailureClass.INFRASTRUCTURE: RestartBudget(
        FailureClass.INFRASTRUCTURE, lambda limits: limits.max_infrastructure, max_same_failures=6
    ),
    FailureClass.UNKNOWN: RestartBudget(
        FailureClass.INFRASTRUCTURE, lambda limits: limits.max_infrastructure, max_same_failures=3
    ),
    # Only a forged report has such a failure.
    FailureClass.INTERNAL: RestartBudget(
        FailureClass.INFRASTRUCTURE, lambda limits: 0, max_same_failures=1
    ),
}


def charge_failure(
    group: Group, now: float, verdict: FailureVerdict
) -> tuple[Group, RestartRefusal | None]:
    """Charge a failure to its budget, and delay the next start if failures repeat.

    Returns the group, and why the ranks must not restart, or None if they may.
    """
    if verdict.cause in FINAL_REASONS:
        return group, RestartRefusal(FINAL_REASONS[verdict.cause], "")
    restart = group.spec.restart
    failure, pause_s = _assess_failure(group, now, verdict)
    recent = [earlier for earlier in group.history.failures if now - earlier.at <= restart.window_s]
    failures = trim_failures((*recent, failure), restart)
    # The backoff grows with repeats that bring no progress. If the script reports no steps, quick
    # succession stands in for that.
    if group.progress.reports_steps:
        repeat_count = _count_same_failures(failures)
    else:
        repeat_count = _count_quick_failures(failures, verdict)
    delay_s = max(pause_s, backoff_s(repeat_count))
    charged = group.with_history(failures=failures, not_before=now + delay_s)
    if not restart.enabled or obeys_max_restarts(group, now, verdict):
        reason = Reason.BUDGET_SPENT
        if verdict.kind == FailureClass.USER:
            reason = USER_REASONS.get(verdict.cause, Reason.USER_ERROR)
        explanation = explain_forbidden_restart(group)
        return charged, RestartRefusal(reason, explanation) if explanation else None
    # With "auto", no number applies: the script gets another try as long as it makes progress.
    if verdict.kind == FailureClass.USER and restart.max_user_errors == "auto":
        return charged, _judge_user_error(group, verdict)
    if verdict.kind in (FailureClass.USER, FailureClass.OUT_OF_MEMORY):  # a refusal ends the job
        return charged, _check_budget(charged, verdict)
    # A crash that continues in a new attempt ends the job too.
    crash_refusal = _judge_faulty_nodes(charged, now) or _blame_script(charged, verdict)
    if crash_refusal is not None:
        return charged, crash_refusal
    refusal = _judge_failing_gpu(group, verdict) or _check_budget(charged, verdict)
    if refusal is None:
        return charged, None
    # The infrastructure may be to blame, so end only this attempt.
    return charged, refusal._replace(outcome=Outcome.LOST)


def obeys_max_restarts(group: Group, now: float, verdict: FailureVerdict | None = None) -> bool:
    """Return whether `--max-restarts` replaces the budgets, as under torchrun.

    That is so in place, where a script that starts over may overwrite its results. Until its
    protection is known, it applies only if ``verdict`` is the script's own failure.
    """
    report = group.protection.report
    if group.spec.in_place is None or group.spec.restart.resume:
        return False
    start = group.protection.last_start
    ran_s = (start.ended_at or now) - start.began_at if start else 0.0
    shows_steps = group.spec.framework not in ("plain", "jax")  # without a call of the script
    may_be_loading = report == UNSEEN and shows_steps and ran_s < group.spec.timeouts.start_s
    if report is not None and not may_be_loading:
        return report.level is ProtectionLevel.NONE
    if verdict is None or verdict.from_outside or verdict.cause == FailureCause.CANNOT_START:
        return False
    return verdict.kind != FailureClass.INFRASTRUCTURE or verdict.cause in CRASHES


def explain_forbidden_restart(group: Group) -> str:
    """Return why `restart.enabled` or `--max-restarts` forbids the next start; empty if neither."""
    in_place = group.spec.in_place
    if in_place is None or not group.spec.restart.enabled:
        return RESTARTS_FORBIDDEN
    restarts = group.generation.number - group.protection.requested_generation
    return "" if restarts < in_place.restarts else RESTARTS_SPENT.format(in_place.restarts)


def _assess_failure(group: Group, now: float, verdict: FailureVerdict) -> tuple[Failure, int]:
    """Return the failure's record, and the seconds that a second try should wait.

    Only an error of the script gets a wait, in case a short outage has caused it.
    """
    failure = Failure(
        now,
        verdict.kind,
        verdict.cause.value,
        shorten_signature(verdict.signature),
        group.progress.reached_step,
        is_drill=verdict.drill is not None,
        is_excused=verdict.from_outside or _may_be_outage(group, verdict),
        nodes=_list_hit_nodes(group, verdict),
    )
    blamed = group.report_of(verdict.rank)
    is_error = verdict.kind == FailureClass.USER and verdict.cause in ERRORS
    if not is_error or blamed is None or blamed.serves:
        return failure, 0
    return failure, _choose_pause(group, blamed, now)


def _list_hit_nodes(group: Group, verdict: FailureVerdict) -> tuple[str, ...]:
    if verdict.cause != FailureCause.HARDWARE:
        return ()
    blamed = group.report_of(verdict.rank)
    node_ids = [blamed.node_id if blamed else verdict.node]
    node_ids += [place.node_id for place in group.broken_nodes]
    return tuple(dict.fromkeys(map(short_id, filter(None, node_ids))))[: MAX_FAULTY_NODES + 1]


def has_gpu_just_failed(group: Group, node_id: str) -> bool:
    """Return whether the node has had a GPU error that no monitor explains, and no step since."""
    step = group.progress.reached_step
    if step is None and group.recovery is None:
        return False
    return any(
        short_id(node_id) in failure.nodes and not failure.signature.startswith(FAULT_SIGNATURE)
        for failure in _list_failures_since_progress(group.history.failures, step)
    )


def _judge_failing_gpu(group: Group, verdict: FailureVerdict) -> RestartRefusal | None:
    """Return a refusal if such a node fails again. ``group`` does not have the new failure yet."""
    blamed = group.report_of(verdict.rank)
    is_unexplained = not verdict.signature.startswith(FAULT_SIGNATURE)
    is_gpu_error = verdict.cause == FailureCause.HARDWARE and is_unexplained
    if blamed is None or not is_gpu_error or not has_gpu_just_failed(group, blamed.node_id):
        return None
    text = f"node {blamed.place.label} keeps failing, so the job needs other nodes"
    return RestartRefusal(Reason.CANNOT_START, text)


def _choose_pause(group: Group, blamed: RankReport, now: float) -> int:
    """Return a small share of the seconds that the job has trained since its start or last error.

    ``group`` does not have the new failure yet.
    """
    step = group.progress.reached_step or 0
    own_steps = step - group.spec.first_step
    # ``started_at`` covers only this attempt, but the steps also cover earlier ones.
    trained_s = max(now - (group.started_at or now), own_steps * (blamed.step_seconds or 0.0))
    # Errors at this same step may belong to the same outage, so they do not count.
    error_ages_s = [
        now - failure.at
        for failure in group.history.failures
        if failure.kind == FailureClass.USER and (not step or failure.step != step)
    ]
    return int(min(LONGEST_PAUSE_S, PAUSE_SHARE * min([trained_s, *error_ages_s])))


def count_spent(
    failures: Sequence[Failure], payer: FailureClass, limits: RestartLimits, step: int | None
) -> int:
    """Count the failures charged to the budget of ``payer``, in a job that has reached ``step``.

    A new step refills a budget. Only an explicit limit on user errors counts them all.
    """
    counts_all = payer == FailureClass.USER and limits.max_user_errors != "auto"
    counted = failures if counts_all else _list_failures_since_progress(failures, step)
    return sum(1 for failure in counted if BUDGET_BY_CLASS[failure.kind].paid_by == payer)


def trim_failures(failures: Sequence[Failure], limits: RestartLimits) -> tuple[Failure, ...]:
    """Return the history without its oldest failures, to limit its size.

    Each budget has its own limit, and ``payer`` is the class whose budget a failure counts against.
    With one shared limit, a flood of one class would push out the others and refill their budgets.
    """
    counts_by_payer = Counter[FailureClass]()
    kept = []
    count_since_progress = len(_list_failures_since_progress(failures, step=None))
    for age, failure in enumerate(reversed(failures)):
        payer = BUDGET_BY_CLASS[failure.kind].paid_by
        counts_by_payer[payer] += 1
        max_kept = KEPT_FAILURES
        # A failure may still count if no new step has followed it, or if it is a user error. Keep a
        # whole budget more of these, or dropping them would refill it.
        if age < count_since_progress or payer == FailureClass.USER:
            max_kept += BUDGET_BY_CLASS[payer].budget(limits)
        if counts_by_payer[payer] <= max_kept:
            kept.append(failure)
    return tuple(reversed(kept))


def _list_failures_since_progress(
    failures: Sequence[Failure], step: int | None
) -> Sequence[Failure]:
    """Return the failures since the job first reached its highest step. It is now at ``step``.

    A script that starts over makes no progress until it passes that highest step.
    """
    steps = [*(failure.step or 0 for failure in failures), step or 0]
    first_at_highest_step = steps.index(max(steps))
    return failures[first_at_highest_step:]


def _judge_user_error(group: Group, verdict: FailureVerdict) -> RestartRefusal | None:
    """Return why an error of the script ends the job, or None to allow one more try.

    It gets that try if it has trained since its last error, and would resume. A different exception
    at the same step gets one too. ``group`` does not have the new failure yet.
    """
    reason = USER_REASONS.get(verdict.cause, Reason.USER_ERROR)
    step = group.progress.reached_step or 0
    # Only an exception or an exit code gets a second try, and only in a job that has trained. A
    # script with its own checkpoints may have done so without showing a step.
    has_trained = step > group.spec.first_step or _may_have_unseen_steps(group)
    # A broken GPU may also cause an illegal access before the first step, when nothing is lost.
    may_be_gpu = verdict.cause == FailureCause.ILLEGAL_ACCESS and not has_trained
    if verdict.cause not in ERRORS or not (has_trained or may_be_gpu):
        return RestartRefusal(reason, "")
    errors = [
        failure
        for failure in group.history.failures
        if failure.kind == FailureClass.USER and failure.cause in ERRORS
    ]
    at_this_step = [failure for failure in errors if (failure.step or 0) >= step]
    # After two earlier errors at this step, the job ends even if the new error is a different one.
    if len(at_this_step) > 1:
        return RestartRefusal(
            reason,
            f"a third try got no further; `keepstep incidents {group.spec.job_id}` has the first "
            "error",
        )
    if at_this_step and not _is_other_exception(verdict, at_this_step[0]):
        return RestartRefusal(reason, "a second try got no further")
    # A finished training may train again at each restart, so new steps prove nothing here.
    blamed = group.report_of(verdict.rank)
    is_repeated = bool(errors) and errors[-1].signature == shorten_signature(verdict.signature)
    if is_repeated and blamed is not None and blamed.phase is RankPhase.DONE:
        return RestartRefusal(reason, "it failed again after its training had finished")
    # After errors at three steps in a row, no start lives long enough to leave an older state to
    # go back to. So each restart would only skip the failing code.
    if {step - 2, step - 1} <= {failure.step for failure in errors}:
        return RestartRefusal(reason, "the script fails after each step")
    # A launcher turns a kill into an ordinary exit code. Any job restarts after a kill.
    if may_be_gpu or _would_resume(group) or (blamed is not None and blamed.lost_training):
        return None
    return RestartRefusal(reason, "")


def _may_have_unseen_steps(group: Group) -> bool:
    return not group.progress.reports_steps and _has_own_checkpoints(group)


def _has_own_checkpoints(group: Group) -> bool:
    report = group.protection.report
    if report is None:
        return group.spec.restart.resume is not None
    return report.level is ProtectionLevel.OWN_CHECKPOINTS


def _is_other_exception(verdict: FailureVerdict, earlier: Failure) -> bool:
    """Return whether both failures are exceptions, and differ in type or place.

    Exit codes do not tell errors apart, so they never count as different.
    """
    return (
        verdict.cause in EXCEPTIONS
        and earlier.cause in EXCEPTIONS
        and shorten_signature(verdict.signature) != earlier.signature
    )


def _would_resume(group: Group) -> bool:
    """Return whether a restart would continue the training instead of starting it over."""
    level = group.protection.report.level if group.protection.report else None
    if _has_own_checkpoints(group):
        return True
    # Otherwise KeepStep must have the state: the ranks report their steps, and are not known to be
    # unprotected.
    return group.expects_steps and level is not ProtectionLevel.NONE


def _check_budget(group: Group, verdict: FailureVerdict) -> RestartRefusal | None:
    """Return why the failure's class allows no more restarts, or None if it does.

    Its budget may be spent, or the same failure may repeat too often without a new step. ``group``
    includes the new failure.
    """
    rule = BUDGET_BY_CLASS[verdict.kind]
    spec = group.spec
    spent = count_spent(
        group.history.failures, rule.paid_by, spec.restart, group.progress.reached_step
    )
    budget = rule.budget(spec.restart)
    same_count = _count_same_failures(group.history.failures)
    # A spent budget for user errors ends the job with the error's own reason.
    if spent > budget and verdict.kind == FailureClass.USER:
        return RestartRefusal(
            USER_REASONS.get(verdict.cause, Reason.USER_ERROR),
            f"the script has failed {spent} times" if budget else "",
        )
    if spent > budget:
        return RestartRefusal(
            Reason.BUDGET_SPENT,
            f"the budget of {budget} restarts without a new step is spent{rule.remedy(spec)}",
        )
    # Without known steps, equal failures do not prove that the job stands still.
    if same_count >= rule.max_same_failures and _knows_progress(group, verdict):
        return RestartRefusal(
            Reason.BUDGET_SPENT,
            f"the same failure occurred {same_count} times in a row without a new "
            f"step{rule.remedy(spec)}",
        )
    return None


def _knows_progress(group: Group, verdict: FailureVerdict) -> bool:
    """Return whether equal failures at the same step show that the job makes no progress.

    Most classes of failures need reported steps for that. A hang needs none.
    """
    if group.expects_steps or BUDGET_BY_CLASS[verdict.kind].applies_without_steps:
        return True
    return verdict.cause == FailureCause.HANG


def _judge_faulty_nodes(group: Group, now: float) -> RestartRefusal | None:
    """Return a refusal that suspends a job before it takes one node after another out of service.

    A workload can trigger a fatal bug of the driver. ``group`` includes the new failure.
    """
    faults = [
        each
        for each in group.history.failures
        if each.signature.startswith(FAULT_SIGNATURE) and not each.is_drill
    ]
    recent = [each for each in faults if now - each.at <= FAULTY_NODES_S]
    nodes = {node for each in recent for node in each.nodes}
    # One failure alone may be that of a switch or a power supply.
    has_repeated = len(recent) > 1 and recent[-1] is group.history.failures[-1]
    if len(nodes) <= MAX_FAULTY_NODES or not has_repeated:
        return None
    text = (
        f"over {MAX_FAULTY_NODES} nodes have had faults under this job within an hour, so it may "
        "cause them. Check the driver, and `keepstep node list`"
    )
    return RestartRefusal(Reason.NEEDS_ACTION, text, Outcome.STOPPED)


def _blame_script(group: Group, verdict: FailureVerdict) -> RestartRefusal | None:
    """Return a refusal that stops the job if a crash or hang has outlasted an attempt, else None.

    The server gives the next attempt other nodes if it can. So a crash that continues there is
    probably the script's. ``group`` includes the new failure.
    """
    step = group.progress.reached_step
    if verdict.cause in (FailureCause.NETWORK, FailureCause.HARDWARE):
        if step is None:  # the job may have worked well between errors that are far apart
            return _judge_stalls(group, _list_last_series(group.history.failures))
        return _judge_stalls(group, _list_failures_since_progress(group.history.failures, step))
    if verdict.cause not in CRASHES or group.history.failures[-1].is_excused:
        return None
    failures = tuple(
        failure
        for failure in group.history.failures
        if not (failure.is_drill or failure.is_excused)
    )
    recent = _list_failures_since_progress(failures, step)
    if verdict.cause == FailureCause.HANG:
        return _judge_stalls(group, recent)
    # An attempt ends at ``max_same_failures`` equal failures. So one more shows a new attempt.
    same_count = _count_same_failures(failures)
    if (
        _knows_progress(group, verdict)
        and same_count > BUDGET_BY_CLASS[verdict.kind].max_same_failures
    ):
        return RestartRefusal(
            Reason.BUDGET_SPENT,
            f"the same failure occurred {same_count} times in a row without a new step, "
            "also after a fresh start",
        )
    # Crashes that differ in rank or place have their own, larger limit. The failure that exceeds
    # ``max_infrastructure`` ends only the attempt, so the + 1 leaves a try for the next attempt.
    kinds = [(failure.kind, failure.cause) for failure in recent]
    similar_count = kinds.count((verdict.kind, verdict.cause))
    if similar_count > max(CRASH_BUDGET, group.spec.restart.max_infrastructure) + 1:
        return RestartRefusal(
            Reason.BUDGET_SPENT, f"such a failure occurred {similar_count} times without a new step"
        )
    return None


def _list_last_series(failures: Sequence[Failure]) -> Sequence[Failure]:
    """Return the failures since the last gap of over SERIES_GAP_S."""
    gaps_s = [later.at - earlier.at for earlier, later in pairwise(failures)]
    starts = [index for index, gap_s in enumerate(gaps_s, 1) if gap_s > SERIES_GAP_S]
    return failures[max(starts, default=0) :]


def _judge_stalls(group: Group, failures: Sequence[Failure]) -> RestartRefusal | None:
    """Return a refusal that suspends a job that keeps stalling, else None.

    ``failures`` are those without a new step. A deadlock of the script looks like an outage of the
    GPU network, so only time decides.
    """
    stalls = [each for each in failures if each.cause in OUTAGE_CAUSES and not each.is_drill]
    has_repeated = len(stalls) > BUDGET_BY_CLASS[FailureClass.UNKNOWN].max_same_failures
    if not has_repeated or stalls[-1].at - stalls[0].at < LONGEST_HANGING_S:
        return None
    text = (
        f"the job has {STALLS[stalls[-1].cause]} {len(stalls)} times in over 2 hours without a new "
        f"step. Check the GPUs and their network, and `keepstep incidents {group.spec.job_id}`"
    )
    return RestartRefusal(Reason.NEEDS_ACTION, text, Outcome.STOPPED)


def _may_be_outage(group: Group, verdict: FailureVerdict) -> bool:
    """Return whether a script that has trained has lost a connection, or waits for a disk.

    An outage does that on every node, so such a failure says nothing about the script.
    """
    blamed = group.report_of(verdict.rank)
    if group.progress.reached_step is None or blamed is None:
        return False
    return is_secondary_failure(blamed) or blamed.os_state == WAITS_FOR_DISK


def backoff_s(same: int) -> float:
    """Return the next start's delay after ``same`` equal failures in a row without a new step."""
    if same < 2:
        return 0.0
    doublings = min(same - 2, 20)  # limited, so that the power cannot overflow
    return min(BACK_OFF_S * 2.0**doublings, BACK_OFF_LONGEST_S)


def shorten_signature(signature: str) -> str:
    if len(signature) <= LONGEST_SIGNATURE:
        return signature
    return hashlib.sha256(signature.encode(errors="backslashreplace")).hexdigest()


def _count_quick_failures(failures: tuple[Failure, ...], newest: FailureVerdict) -> int:
    """Count the newest equal failures in quick succession, the sign of a script that cannot run."""
    count = 1
    if newest.from_outside:  # a kill or a drill says nothing about the script
        return count
    for later, earlier in pairwise(reversed(failures)):
        if earlier.signature != later.signature or later.at - earlier.at > QUICK_S:
            break
        count += 1
    return count


def _count_same_failures(failures: tuple[Failure, ...]) -> int:
    """Count the newest failures with the same signature and step."""
    newest = failures[-1]
    count = 0
    for failure in reversed(failures):
        if failure.signature != newest.signature or failure.step != newest.step:
            break
        count += 1
    return count
