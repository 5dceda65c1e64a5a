"""Decides what happens to one job: (job, newest attempt, view of its group, now) -> JobUpdate.

PURE. ``inactive_jobs`` has the rules for jobs without a group, and ``stopping`` those for jobs that
must stop.

Invariants
- A job is placed again or becomes final only after its attempt has ENDED, that is, after the group
  was removed and not seen again. So a job never has two groups, and a final job leaves nothing
  behind.
- A silent group is left alone. It counts as lost only if Ray reports that it does not exist, for
  longer than its ranks could survive.
- Failures are stored with the job, so restart budgets survive every restart.

An attempt is PLANNED until its group answers, then ACTIVE, ENDING once asked to end, REMOVING once
it is over, and at last ENDED. Until it is REMOVING, it goes through ``RULES``.
"""

from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime

from keepstep.protocol.reasons import Reason
from orchestrator.jobs.model.actions import JobUpdate, RemoveGroup
from orchestrator.jobs.model.entities import AbsenceKind, Attempt, GroupPresence, GroupView, Job
from orchestrator.jobs.model.states import (
    AttemptState,
    Continuation,
    JobState,
    Stop,
    StopCause,
    get_continuation,
)
from orchestrator.jobs.rules.lifecycle.decision import JobDecision, ObservedGroup
from orchestrator.jobs.rules.lifecycle.group_spec import (
    StorageLayout,
    build_group_spec,
    plan_group_creation,
)
from orchestrator.jobs.rules.lifecycle.inactive_jobs import (
    decide_without_group,
    requeue_job,
    resume_job,
)
from orchestrator.jobs.rules.lifecycle.lost_attempts import (
    has_made_progress,
    lose_attempt,
    record_loss_while_leaving,
    refund_failed_start,
    relaunch_job,
)
from orchestrator.jobs.rules.lifecycle.reports import (
    apply_report,
    give_up_verdicts,
    record_report_problem,
)
from orchestrator.jobs.rules.lifecycle.stopping import (
    begin_removal,
    complete_stop,
    end_attempt,
    enforce_limits,
    get_attempt_stop,
    request_next_start,
)
from orchestrator.jobs.rules.lifecycle.unsaved_work import unsaved_remark
from workers.contract.messages import GroupPhase, GroupReport, Outcome
from workers.policy.recovery.budget import RESTARTS_FORBIDDEN

UNREACHABLE_S = 10.0  # shorter silences are not reported
START_MARGIN_S = 60.0  # lets the coordinator report a slow start first

# The job's state in each phase of its group, and the message if the coordinator gives none.
STATE_OF_PHASE: dict[GroupPhase, tuple[JobState, Reason, str] | None] = {
    GroupPhase.PLACING: (JobState.STARTING, Reason.STARTING, "starting on its nodes"),
    GroupPhase.PREPARING: (JobState.STARTING, Reason.PREPARING, "preparing its nodes"),
    GroupPhase.WARMING: (JobState.STARTING, Reason.STARTING, "importing the framework"),
    GroupPhase.STARTING: (JobState.STARTING, Reason.STARTING, "starting its ranks"),
    GroupPhase.RUNNING: (JobState.RUNNING, Reason.TRAINING, "training"),
    GroupPhase.RECOVERING: (JobState.RECOVERING, Reason.RECOVERING, "restarting its ranks"),
    GroupPhase.ENDING: None,  # the state stays until the outcome is known
    GroupPhase.ENDED: None,
}
ABSENCE_MESSAGES: dict[AbsenceKind, str] = {
    AbsenceKind.GROUP: "all processes of the job are gone",
    AbsenceKind.NODE: "a node has left the cluster, and the job's processes are gone",
    AbsenceKind.RAY: "Ray was restarted, which ended the job's processes",
    AbsenceKind.LOCAL_RAY: "Ray was restarted, which ended the job's processes",
}


def decide_job(
    job: Job,
    attempt: Attempt | None,
    view: GroupView | None,
    removed: bool,
    now: float,
    layout: StorageLayout,
    problem: str | None = None,
    imposed: Stop | None = None,
    without_storage: frozenset[str] = frozenset(),
) -> JobUpdate:
    """Decide about one job.

    There are three cases: the job has no group, its group is being removed, or its attempt is live.
    For a live one, record the group's report, then apply ``RULES``.

    ``view``: required unless the attempt is ENDED or missing; ``removed``: whether the removal had
    finished before this observation; ``problem``: why the removal failed; ``imposed``: see
    ``JobDecision``; ``without_storage``: ids of the nodes that do not share the server's storage.
    """
    decision = JobDecision(job, attempt, now, imposed)
    if attempt is None or attempt.state is AttemptState.ENDED:
        decide_without_group(decision)
        return decision.build_update()
    assert view is not None, f"{job.id}: attempt {attempt.number} was not looked at"
    # A final job must leave nothing behind.
    if job.state.final and attempt.state is not AttemptState.REMOVING:
        decision.set_attempt_state(AttemptState.REMOVING)
    if decision.attempt.state is AttemptState.REMOVING:
        # A start that failed because a node lacks the storage must not cost restart budget.
        refund_failed_start(decision, without_storage)
        _handle_removal(decision, view, removed, problem)
        return decision.build_update()
    if view.invalid is not None:  # why the group's report could not be used
        record_report_problem(decision, view.invalid)
    report = _find_new_report(view, attempt)
    # A new coordinator sends only stale reports until it finds its agents, so it counts as silent.
    is_report_stale = view.presence is GroupPresence.PRESENT and report is None
    presence = GroupPresence.SILENT if is_report_stale else view.presence
    unreachable_text = _track_reachability(decision, presence)
    group = ObservedGroup(presence, report, layout, unreachable_text, view)
    if report is not None:
        apply_report(decision, report)
    for rule in RULES:
        if rule(decision, group):
            break
    return decision.build_update()


def has_no_ranks_left(attempt: Attempt) -> bool:
    """Return whether all ranks of the attempt have certainly ended.

    Any of these proves it: the attempt has ENDED, it has succeeded, or each node has confirmed that
    no rank is left.
    """
    return (
        attempt.state is AttemptState.ENDED
        or attempt.outcome is Outcome.SUCCEEDED
        or attempt.intake.all_ranks_ended
    )


def _track_reachability(decision: JobDecision, presence: GroupPresence) -> str | None:
    """Record since when the group has not answered.

    Return that as text, or None for short silences.
    """
    # A planned group may not exist yet, so it is unreachable only if Ray itself does not answer.
    is_planned = decision.attempt.state is AttemptState.PLANNED
    if presence is GroupPresence.PRESENT or (is_planned and presence is not GroupPresence.UNKNOWN):
        decision.update_job(unreachable_since=None)
        return None
    since = decision.job.unreachable_since
    if since is None:
        since = decision.now
    decision.update_job(unreachable_since=since)
    if decision.now - since < UNREACHABLE_S:
        decision.decide_again_at(since + UNREACHABLE_S)
        return None
    return f"unreachable, last seen {datetime.fromtimestamp(since, UTC):%b %-d at %H:%M:%S} UTC"


def _find_new_report(view: GroupView, attempt: Attempt) -> GroupReport | None:
    """Return the report unless a newer one is known.

    A report with an outcome always counts, because outcomes are final.
    """
    report = view.report
    if report is None or (report.version < attempt.report_version and report.outcome is None):
        return None
    return report


# Rules for a live attempt. Each returns True if it has decided; the first one wins.


def _handle_outcome(decision: JobDecision, group: ObservedGroup) -> bool:
    """Begin to remove an attempt whose group has reported how it ended. Return whether it has."""
    report = group.report
    if report is None or report.outcome is None:
        return False
    ended_at = report.ended_at or decision.now
    decision.update_attempt(
        intake=replace(decision.attempt.intake, all_ranks_ended=report.all_ranks_ended)
    )
    stop = get_attempt_stop(decision)
    ends_job = stop is not None and stop.rule.state.final
    outcome = report.outcome
    reason = report.reason
    message = report.message
    if get_continuation(reason) in (Continuation.REQUEUE, Continuation.AWAIT_USER) and not ends_job:
        # The coordinator has ended it on purpose, for example to make room.
        record_loss_while_leaving(decision, report)
    elif stop and stop.cause is not StopCause.CANCEL and outcome in (Outcome.STOPPED, Outcome.LOST):
        # It was to end, so this is not a failure, whatever ended it.
        record_loss_while_leaving(decision, report)
        reason = stop.rule.ending_reason
        if outcome is Outcome.STOPPED:
            message = _describe_failed_save(report)
    elif outcome is Outcome.LOST or (outcome is Outcome.STOPPED and stop is None):
        # An open incident in the report is the coordinator's own record of this loss.
        reported = any(incident.recovered_at is None for incident in report.incidents)
        lose_attempt(decision, Reason(reason), message, ended_at, reported=reported)
        return True
    begin_removal(decision, outcome, reason=str(reason), message=message, ended_at=ended_at)
    return True


def _describe_failed_save(report: GroupReport) -> str:
    if report.unsaved is None:
        return ""
    return f"its newest state could not be saved: {report.unsaved}"


def _handle_stop(decision: JobDecision, group: ObservedGroup) -> bool:
    enforce_limits(decision)
    return end_attempt(decision, group)


def _handle_absence(decision: JobDecision, group: ObservedGroup) -> bool:
    """Handle a group that Ray no longer knows. Return whether this rule applies.

    The attempt is lost once its ranks have certainly ended. Until then, the job only waits.
    """
    absence = group.view.absence
    if group.presence is not GroupPresence.ABSENT or absence is None:
        return False
    if decision.attempt.state is AttemptState.PLANNED and absence.missing is AbsenceKind.GROUP:
        return False  # the group is not created yet
    if decision.have_ranks_expired(group.view):
        lose_attempt(
            decision,
            Reason.NODE_LOST,
            ABSENCE_MESSAGES[absence.missing],
            decision.now - absence.for_s,
        )
    elif group.unreachable_text is not None:
        text = (
            f"{group.unreachable_text}; {ABSENCE_MESSAGES[absence.missing]}; "
            "the job starts again once all its old ranks have ended"
        )
        decision.set_job_state(decision.job.state, Reason.UNREACHABLE, text)
    return True


def _handle_start_timeout(decision: JobDecision, group: ObservedGroup) -> bool:
    """Give up an attempt whose group takes too long to get ready. Return whether it has.

    The coordinator has the same time limit, and can say more about the cause. So the server waits
    ``START_MARGIN_S`` longer.
    """
    is_getting_ready = decision.attempt.state is AttemptState.PLANNED or (
        group.report is not None
        and group.report.phase in (GroupPhase.PLACING, GroupPhase.WARMING)
        and decision.attempt.started_at is None
    )
    # While Ray does not answer, we cannot tell how far the group is.
    if not is_getting_ready or group.presence is GroupPresence.UNKNOWN:
        return False
    start_s = decision.job.spec.timeouts.start_s
    # Once the group exists, its nodes get extra time to build a runtime or to fetch inputs.
    needs_preparation = (
        decision.attempt.state is not AttemptState.PLANNED
        and build_group_spec(decision.job, decision.attempt, group.layout).prepares
    )
    prepare_s = decision.job.spec.timeouts.prepare_s if needs_preparation else 0.0
    left_s = start_s + prepare_s + START_MARGIN_S - group.view.in_state_s
    if left_s > 0:
        decision.decide_again_at(decision.now + left_s)
        return False
    detail = f": {group.report.message}" if group.report is not None else ""
    lose_attempt(
        decision,
        Reason.CANNOT_START,
        f"its nodes were not ready within timeouts.start_s = {start_s:g} s{detail}",
        decision.now,
    )
    return True


def _create_group(decision: JobDecision, group: ObservedGroup) -> bool:
    """Create a planned attempt's group. Return whether this rule applies.

    The request is repeated in each pass until the group sends its first report.
    """
    may_be_missing = group.presence in (GroupPresence.ABSENT, GroupPresence.SILENT)
    if decision.attempt.state is not AttemptState.PLANNED or not may_be_missing:
        return False
    decision.add_action(plan_group_creation(decision.job, decision.attempt, group.layout))
    return True


def _show_unreachable(decision: JobDecision, group: ObservedGroup) -> None:
    """Say in the job's reason and message that its group does not answer, and what follows."""
    why = f" ({group.view.problem})" if group.view.problem is not None else ""
    absence = group.view.absence
    state = decision.job.state
    # Ray does not answer, and its cluster has been gone for longer than ranks can survive.
    if group.presence is GroupPresence.UNKNOWN and absence is not None and absence.over_in_s == 0:
        consequence = "its ranks have ended; it is placed again when a cluster is available"
        if state is JobState.RUNNING:
            state = JobState.RECOVERING
    else:
        consequence = "its ranks are left running"
    decision.set_job_state(
        state, Reason.UNREACHABLE, f"{group.unreachable_text}; {consequence}{why}"
    )


def _follow_report(decision: JobDecision, group: ObservedGroup) -> bool:
    """Make the job's state follow the phase of its group. Return whether there is a report."""
    if group.unreachable_text is not None:
        _show_unreachable(decision, group)
    report = group.report
    if report is None:
        return False
    phase_state = STATE_OF_PHASE[report.phase]  # None while the group ends
    if report.waits_for_storage:
        state = JobState.RECOVERING if report.phase is GroupPhase.RECOVERING else decision.job.state
        decision.set_job_state(state, Reason.STORAGE_UNAVAILABLE, report.message)
        return True
    if phase_state is None:
        return True
    state, reason, text = phase_state
    # The job is past its start, so a group that reports a starting phase has a new coordinator.
    if state is JobState.STARTING and decision.job.state in (JobState.RUNNING, JobState.RECOVERING):
        state = JobState.RECOVERING
        reason = Reason.RECOVERING
        text = "reconnecting to its nodes"
    if state is JobState.RECOVERING and report.incidents:
        text = report.incidents[-1].message
    decision.set_job_state(state, reason, report.message or text)
    return True


RULES: tuple[Callable[[JobDecision, ObservedGroup], bool], ...] = (
    _handle_outcome,
    _handle_stop,
    _handle_absence,
    _handle_start_timeout,
    _create_group,
    _follow_report,
)


def _handle_removal(
    decision: JobDecision, view: GroupView, removed: bool, problem: str | None
) -> None:
    """Remove the group of a REMOVING attempt until it is certainly gone. Then end the attempt.

    ``removed``: a removal had finished before this ``view``. ``problem``: why the last one failed.

    The first case that applies wins: note a new cancel, wait for ranks that may still run on an
    unreachable node, end the attempt if its group is gone, or explain a failed removal.
    """
    job = decision.job
    attempt = decision.attempt
    has_final_outcome = attempt.outcome in (Outcome.SUCCEEDED, Outcome.FAILED)
    out_of_reach = (
        view.presence is GroupPresence.ABSENT
        and view.absence is not None
        and view.absence.out_of_reach
    )
    is_newly_cancelled = (
        job.stop_cause is StopCause.CANCEL
        and not has_final_outcome
        and not job.state.final
        and job.state is not JobState.CANCELLING
    )
    if is_newly_cancelled:
        decision.set_job_state(
            JobState.CANCELLING, Reason.STOPPING, "cancelled on request; ending its processes"
        )
    elif (
        out_of_reach
        and not has_no_ranks_left(attempt)
        and not decision.have_ranks_expired(view)
        and problem is None
    ):
        # Everything reachable is removed. The rest ends on its own, and is removed again once it
        # must have ended.
        text = "lost a node. If it is only disconnected, its ranks end by themselves within seconds"
        _explain_slow_removal(decision, Reason.UNREACHABLE, text)
        return
    elif removed and view.presence is GroupPresence.ABSENT:
        decision.set_attempt_state(AttemptState.ENDED)
        # The ended attempt can no longer verify its resumes, so mark them as unverified.
        give_up_verdicts(decision)
        if not job.state.final:
            _settle_after_removal(decision)
        return
    elif problem is not None:
        text = f"its processes cannot be ended yet: {problem}. KeepStep tries again"
        _explain_slow_removal(decision, Reason.NEEDS_ACTION, text)
    decision.add_action(RemoveGroup(job.id, attempt.number))


def _explain_slow_removal(decision: JobDecision, reason: Reason, text: str) -> None:
    """Explain the delay. The job's state stays, because ranks may still be running."""
    if not decision.job.state.final:
        decision.set_job_state(decision.job.state, reason, text)


def _settle_after_removal(decision: JobDecision) -> None:
    """Set the job's next state after its attempt was removed completely."""
    if has_made_progress(decision.job, decision.attempt):
        decision.update_job(stalled=0)  # the count of attempts lost in a row without progress
    _set_next_state(decision)
    # Forget the part of the scheduler's state that was about the ended attempt.
    scheduling = replace(
        decision.job.scheduling,
        claim=None,
        trains_since=None,
        stays_until=None,
        unable_to_save=None,
    )
    decision.update_job(unreachable_since=None, saving=None, scheduling=scheduling)


def _set_next_state(decision: JobDecision) -> None:
    """End, suspend or requeue a job whose attempt has ended, by its outcome and its stop."""
    continuation = get_continuation(decision.attempt.reason)
    if continuation is Continuation.AWAIT_USER:
        decision.stop_job(Stop(StopCause.NEEDS_ACTION))
    job = decision.job
    attempt = decision.attempt
    is_ended_by_server = job.state is JobState.CANCELLING or job.stop_cause is StopCause.RUN_TIMEOUT
    awaits_first_start = attempt.reason == Reason.UNIX_USER_REFUSED and job.started_at is None
    if attempt.outcome is Outcome.SUCCEEDED:
        decision.set_job_state(
            JobState.SUCCEEDED, Reason.COMPLETED, attempt.message, ended_at=attempt.ended_at
        )
    elif job.stop is not None and is_ended_by_server:
        complete_stop(decision, job.stop)
    elif attempt.outcome is Outcome.FAILED:
        text = attempt.message + unsaved_remark(job, attempt)
        decision.set_job_state(JobState.FAILED, attempt.reason, text, ended_at=attempt.ended_at)
    elif not job.spec.restart.enabled and not awaits_first_start:
        cause = attempt.message or "the ranks had to stop"
        decision.set_job_state(
            JobState.FAILED,
            Reason.BUDGET_SPENT,
            f"{cause}; {RESTARTS_FORBIDDEN}",
            ended_at=attempt.ended_at or decision.now,
        )
    elif job.spec.trial and continuation is Continuation.AWAIT_USER:  # its study cannot wait
        decision.set_job_state(
            JobState.FAILED, Reason.BUDGET_SPENT, attempt.message, ended_at=attempt.ended_at
        )
    elif job.stop is not None:
        complete_stop(decision, job.stop)
    elif continuation is Continuation.RESUME:
        request_next_start(decision)
        resume_job(decision, "resumed while it was being suspended; waiting for nodes")
    elif continuation is Continuation.REQUEUE:
        requeue_job(decision)
    else:
        relaunch_job(decision)
