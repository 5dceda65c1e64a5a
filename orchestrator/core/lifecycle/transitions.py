"""Decides what happens to one job: (job, newest attempt, view of its group, now) -> JobUpdate.

PURE. ``inactive_jobs`` has the rules for jobs without a group.

Invariants
- A job is placed again or becomes final only after its attempt has ENDED, that is, after the group
  was removed and not seen again. So a job never has two groups, and a final job leaves nothing
  behind.
- A silent group is left alone. It counts as lost only if Ray reports that it does not exist, for
  longer than its ranks could survive.
- Failures are stored with the job, so restart budgets survive every restart.
- Suspending an attempt cannot be undone. If the user resumes the job meanwhile, it gets a new
  attempt afterwards.

A live attempt goes through ``RULES`` in order. A rule returns True if it has decided, and then no
later rule runs.

A group is the coordinator and agents of an attempt. An attempt is PLANNED until its group answers,
then ACTIVE, ENDING once asked to end, REMOVING once it is over, and at last ENDED. While it ends,
``attempt.reason`` remembers why. A group is PRESENT if it reports, SILENT if it exists but does
not, ABSENT if Ray does not know it, and UNKNOWN if Ray does not answer. A hold, such as a cost
limit, suspends a job although its user wants it to run. ``must_leave`` means that another job gets
the nodes even if this one cannot save. A takedown is `keepstep down`, a shutdown or an upgrade.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

from keepstep.protocol.reasons import EventReason, Reason
from orchestrator.core.actions import AssignGroup, JobUpdate, RemoveGroup
from orchestrator.core.lifecycle.decision import JobDecision
from orchestrator.core.lifecycle.group_spec import (
    StorageLayout,
    build_group_spec,
    plan_group_creation,
)
from orchestrator.core.lifecycle.inactive_jobs import (
    decide_without_group,
    describe_resume_point,
    keep_held,
    requeue_job,
    resume_job,
    run_deadline,
    run_timeout_text,
    suspend_job,
)
from orchestrator.core.lifecycle.lost_attempts import (
    ON_PURPOSE,
    REQUEUED,
    has_made_progress,
    lose_attempt,
    record_loss_while_leaving,
    refund_failed_start,
    relaunch_job,
)
from orchestrator.core.lifecycle.preemptibility import EXCUSED_S
from orchestrator.core.lifecycle.reports import apply_report, record_report_problem
from orchestrator.core.lifecycle.unsaved_work import unsaved_remark
from orchestrator.core.lifecycle.verification import WHY_PAUSED, give_up_verdicts
from orchestrator.core.model.absence import AbsenceKind
from orchestrator.core.model.entities import Attempt, GroupPresence, GroupView, Job
from orchestrator.core.model.holds import PAUSE_WITHIN_S, JobHold
from orchestrator.core.model.states import AttemptState, DesiredJobState, JobState
from workers.contract.assignment import Assignment, EndOrder
from workers.contract.group_spec import grace_period
from workers.contract.messages import GroupPhase, GroupReport, Outcome
from workers.policy.checkpoints.final_checkpoint import SAVE_STALL_S
from workers.policy.recovery.budget import RESTARTS_FORBIDDEN

MAX_TRUSTED_SAVE_S = 900.0  # a job reports the time of its writes, and must not put off a limit
END_MARGIN_S = 60.0  # after the grace period, before a group that does not end is removed
NEVER_ANSWERED_S = 10.0  # time to end for a group that never answered, which has no ranks yet
UNREACHABLE_S = 10.0  # shorter silences are not reported
START_MARGIN_S = 60.0  # lets the coordinator report a slow start first
FINISH_WITHIN_S = 3600.0  # more time for a held job that says that it only has to store its results
OVERSTAYED = (
    "another job needs the room, and this one has been unable to save its state for "
    f"{EXCUSED_S / 3600:g} h"
)

# The job's state in each phase of its group, and the message if the coordinator gives none.
STATE_OF_PHASE: dict[GroupPhase, tuple[JobState, Reason, str] | None] = {
    GroupPhase.PLACING: (JobState.STARTING, Reason.PLACED, "starting its agents"),
    GroupPhase.PREPARING: (JobState.STARTING, Reason.PREPARING, "preparing its nodes"),
    GroupPhase.WARMING: (JobState.STARTING, Reason.WARMING, "importing the framework"),
    GroupPhase.STARTING: (JobState.STARTING, Reason.LAUNCHED, "starting its ranks"),
    GroupPhase.RUNNING: (JobState.RUNNING, Reason.TRAINING, "training"),
    GroupPhase.RECOVERING: (JobState.RECOVERING, Reason.RECOVERING, "restarting its ranks"),
    GroupPhase.ENDING: None,  # the state stays until the outcome is known
    GroupPhase.ENDED: None,
}
ABSENCE_MESSAGES: dict[AbsenceKind, str] = {
    AbsenceKind.GROUP: (
        "Ray no longer knows the group: its coordinator and placement group are gone"
    ),
    AbsenceKind.NODE: "a node has left the cluster, and Ray no longer knows the group",
    AbsenceKind.RAY: "Ray was restarted and does not know the group",
    AbsenceKind.LOCAL_RAY: "Ray was restarted and does not know the group",
}


@dataclass(frozen=True)
class ObservedGroup:
    """One observation of a group.

    ``report``: None unless it has news; ``unreachable_text``: a text that says since when the group
    is silent, None for short silences.
    """

    presence: GroupPresence
    report: GroupReport | None
    layout: StorageLayout
    unreachable_text: str | None
    view: GroupView


def decide_job(
    job: Job,
    attempt: Attempt | None,
    view: GroupView | None,
    removed: bool,
    now: float,
    layout: StorageLayout,
    problem: str | None = None,
    hold: JobHold | None = None,
    must_leave: bool = False,
    without_storage: frozenset[str] = frozenset(),
) -> JobUpdate:
    """Decide about one job.

    There are three cases: the job has no group, its group is being removed, or its attempt is live.
    For a live one, record the group's report, then apply ``RULES``.

    ``view``: required unless the attempt is ENDED or missing; ``removed``: whether the removal had
    finished before this observation; ``problem``: why the removal failed; ``without_storage``: the
    ids of the nodes that do not share the server's storage.
    """
    decision = JobDecision(job, attempt, now, hold, must_leave)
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


def begin_takedown(job: Job, attempt: Attempt, now: float) -> JobUpdate | None:
    """Make a running attempt save its state and end, as for a suspend.

    Return None if it is already ending for another reason.
    """
    is_live = attempt.state in (AttemptState.PLANNED, AttemptState.ACTIVE)
    if not is_live or job.desired is not DesiredJobState.RUN:
        return None
    decision = JobDecision(job, attempt, now)
    # With this reason, ``_handle_suspend`` ends the group in the next pass.
    decision.update_attempt(reason=str(Reason.TAKEN_DOWN))
    return decision.build_update()


def record_takedown(job: Job, attempt: Attempt | None, now: float) -> JobUpdate | None:
    """Record that `keepstep down` ended the job's group, which costs no restart budget.

    Return None if there is nothing to record: the attempt has ended, or is ending for another
    reason, or the user no longer wants the job to run.
    """
    if attempt is None or attempt.state is AttemptState.ENDED:
        return None
    if job.desired is not DesiredJobState.RUN:
        return None
    is_ending = attempt.state in (AttemptState.ENDING, AttemptState.REMOVING)
    if is_ending and attempt.reason != Reason.TAKEN_DOWN:
        return None
    decision = JobDecision(job, attempt, now)
    # An attempt that had reported its end would be REMOVING by now, so this one was cut off.
    if attempt.state is not AttemptState.REMOVING:
        unsaved = "its newest state was not saved"
        decision.set_attempt_state(
            AttemptState.REMOVING,
            outcome=Outcome.LOST,
            reason=str(Reason.TAKEN_DOWN),
            message=unsaved,
            ended_at=now,
        )
    parts = (
        "`keepstep down` or a shutdown stopped it until the server is back",
        decision.attempt.message,
        describe_resume_point(job),
    )
    decision.set_job_state(JobState.RECOVERING, Reason.TAKEN_DOWN, "; ".join(filter(None, parts)))
    decision.update_job(saving=None)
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


def _is_over(decision: JobDecision, view: GroupView) -> bool:
    """Return whether all ranks of a missing group have certainly ended.

    If not yet, decide again when they have.
    """
    if view.presence is not GroupPresence.ABSENT or view.absence is None:
        return False
    if view.absence.over_in_s > 0:
        decision.decide_again_at(decision.now + view.absence.over_in_s)
    return view.absence.over_in_s == 0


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
    """Begin to remove an attempt whose group has reported how it ended. Return whether it has.

    The outcome and the reason that are saved here decide about the job's next state. The cases are:
    the group gave up its nodes by itself, it ended during a suspend, it was lost, or the job ends.
    """
    report = group.report
    if report is None or report.outcome is None:
        return False
    ended_at = report.ended_at or decision.now
    decision.update_attempt(
        intake=replace(decision.attempt.intake, all_ranks_ended=report.all_ranks_ended)
    )
    was_asked_to_end = (
        decision.job.state is JobState.CANCELLING
        or decision.job.desired is DesiredJobState.CANCEL
        or decision.attempt.reason == Reason.RUN_TIMEOUT
    )
    outcome = report.outcome
    reason = report.reason
    message = report.message
    if reason in (*REQUEUED, Reason.NEEDS_ACTION) and not was_asked_to_end:
        # The coordinator has ended it on purpose, for example to make room.
        record_loss_while_leaving(decision, report)
        _begin_removal(decision, outcome=outcome, reason=reason, message=message, ended_at=ended_at)
    elif _is_suspending(decision) and outcome in (Outcome.STOPPED, Outcome.LOST):
        # During a suspend, this is not a failure, whatever ended it.
        record_loss_while_leaving(decision, report)
        reason = str(_choose_suspend_reason(decision))
        if outcome is not Outcome.LOST:
            message = _describe_failed_save(report)
        _begin_removal(decision, outcome=outcome, reason=reason, message=message, ended_at=ended_at)
    elif outcome is Outcome.LOST or (outcome is Outcome.STOPPED and not was_asked_to_end):
        # An open incident in the report is the coordinator's own record of this loss.
        reported = any(incident.recovered_at is None for incident in report.incidents)
        lose_attempt(decision, Reason(reason), message, ended_at, reported=reported)
    else:
        # The job ends. If the server has stopped it at its time limit, that stays the reason.
        if decision.attempt.reason == Reason.RUN_TIMEOUT and outcome is not Outcome.SUCCEEDED:
            reason = Reason.RUN_TIMEOUT
            message = decision.attempt.message
        _begin_removal(
            decision, outcome=outcome, reason=str(reason), message=message, ended_at=ended_at
        )
    return True


def _describe_failed_save(report: GroupReport) -> str:
    if report.unsaved is None:
        return ""
    return f"its newest state could not be saved: {report.unsaved}"


def job_grace_s(job: Job, attempt: Attempt | None) -> float:
    """Return the seconds between SIGTERM and SIGKILL, from a cancel request or else the spec."""
    if job.grace_s is not None:
        return job.grace_s
    return grace_period(job.spec.timeouts.grace_s, attempt.ranks if attempt else ())


def _handle_cancel(decision: JobDecision, group: ObservedGroup) -> bool:
    """End the group if the user has cancelled the job. Return whether this rule applies."""
    if decision.job.desired is not DesiredJobState.CANCEL:
        return False
    decision.set_job_state(
        JobState.CANCELLING,
        Reason.CANCEL_REQUESTED,
        _add_unreachable_note("cancel requested; ending its ranks", group),
    )
    if decision.attempt.state is AttemptState.PLANNED and group.presence is GroupPresence.ABSENT:
        _begin_removal(decision)  # there is no group to end
    else:
        grace_s = job_grace_s(decision.job, decision.attempt)
        _end_group(decision, group, grace_s, save=not decision.job.forced)
    return True


def _is_suspending(decision: JobDecision) -> bool:
    """Return whether the attempt is to be suspended or taken down, or already is.

    Return False if the job is cancelled or has reached its run limit, because these take priority.
    """
    # ``ON_PURPOSE`` has the reasons of planned ends, such as a suspend, a takedown or a preemption.
    # Once such an end has begun, it goes on even if the user wants the job to run.
    has_begun = decision.attempt.reason in ON_PURPOSE or decision.must_leave
    return (
        decision.job.desired is not DesiredJobState.CANCEL
        and decision.attempt.reason != Reason.RUN_TIMEOUT
        and (has_begun or decision.job.desired is DesiredJobState.SUSPEND)
    )


def _has_overrun_hold(decision: JobDecision) -> bool:
    """Record since when a job is held, and return whether its time to pause and save is over.

    A held job is first asked to pause by itself. If it has not by then, the server suspends it.
    Otherwise a job that cannot pause would have no cost limit.
    """
    scheduling = decision.job.turn
    held_since = None
    if decision.hold is not None:
        held_since = scheduling.held_since or decision.now
    if held_since != scheduling.held_since:
        decision.update_job(turn=replace(scheduling, held_since=held_since))
    # A cancel, a user's suspend and the run limit end the attempt by their own rules.
    if (
        held_since is None
        or decision.job.desired is not DesiredJobState.RUN
        or decision.attempt.reason == Reason.RUN_TIMEOUT
    ):
        return False
    # A job that trains gets a fixed time to pause, plus the time for a few steps and for two
    # checkpoints. ``save_s`` is how long its newest checkpoint took.
    due_at = held_since
    if decision.job.state is not JobState.STARTING:  # a starting job has no steps to save
        two_saves_s = 2 * min(scheduling.save_s, MAX_TRUSTED_SAVE_S)
        pausing_s = grace_period("auto", decision.attempt.ranks) + two_saves_s
        due_at += PAUSE_WITHIN_S + pausing_s
    if decision.attempt.have_all_ranks_succeeded:  # it only has to store its results
        due_at += FINISH_WITHIN_S
    if decision.now < due_at:
        decision.decide_again_at(due_at)
    return decision.now >= due_at


def _choose_suspend_reason(decision: JobDecision) -> Reason:
    """Return the reason that an attempt gets while it is being suspended.

    A user's request comes first, and then the reason that the attempt has already.
    """
    if decision.job.desired is not DesiredJobState.RUN:
        return Reason.SUSPEND_REQUESTED
    if decision.attempt.reason in (Reason.TAKEN_DOWN, Reason.PREEMPTED):
        return Reason(decision.attempt.reason)
    # SUSPEND_REQUESTED also covers a hold, and a job that was resumed while it was being suspended.
    return Reason.PREEMPTED if decision.must_leave else Reason.SUSPEND_REQUESTED


def _explain_suspension(decision: JobDecision, reason: Reason) -> str:
    """Return the clause of the job's message that says why it is being suspended."""
    if reason is Reason.PREEMPTED:
        return OVERSTAYED
    if reason is Reason.TAKEN_DOWN:
        return "`keepstep down`, a shutdown or an upgrade stops its cluster"
    if decision.job.is_suspended_by_keepstep:
        return WHY_PAUSED
    if decision.hold and decision.job.desired is DesiredJobState.RUN:
        return decision.hold.why
    if decision.job.desired is DesiredJobState.SUSPEND:
        return "suspend requested"
    # The suspend has begun, but the user wants the job to run again.
    return "resume requested, which takes effect once it is suspended"


def _handle_suspend(decision: JobDecision, group: ObservedGroup) -> bool:
    """Make the group save and end if the job must be suspended. Return whether it must."""
    if not (_is_suspending(decision) or _has_overrun_hold(decision)):
        return False
    reason = _choose_suspend_reason(decision)
    why = _explain_suspension(decision, reason)
    decision.update_attempt(reason=str(reason))
    # From here on, ``reason`` is the job's. The job shows PREEMPTED only once it is back in the
    # queue, and until then it shows a suspend.
    if reason is Reason.PREEMPTED:
        reason = Reason.SUSPEND_REQUESTED
    if group.report is not None and group.report.waits_for_storage:
        decision.set_job_state(
            decision.job.state, Reason.STORAGE_UNAVAILABLE, f"{why}; {group.report.message}"
        )
    elif decision.job.reason != Reason.STORAGE_UNAVAILABLE:
        # Once the job has waited for its storage, that reason stays until the group has ended,
        # because ``_end_group`` waits without a deadline only for a job with that reason.
        decision.set_job_state(
            decision.job.state,
            reason,
            _add_unreachable_note(f"{why}; saving its state and ending its ranks", group),
        )
    # A planned attempt may have no group to end yet.
    if decision.attempt.state is AttemptState.PLANNED and group.presence is GroupPresence.ABSENT:
        _begin_removal(decision, message="it had not started")
    else:
        grace_s = grace_period(decision.job.spec.timeouts.grace_s, decision.attempt.ranks)
        _end_group(decision, group, grace_s, save=True, will_resume=reason is not Reason.TAKEN_DOWN)
    return True


def _may_wait_for_storage(decision: JobDecision) -> bool:
    """Return whether a suspend has no deadline, because the job had to wait for its storage.

    Limits of cost and time still apply.
    """
    # A job can fake an outage. So it gets no extra time if an operator has suspended it, or if
    # another job waits for its nodes.
    if decision.job.suspended_by is not None or decision.must_leave:
        return False
    deadline = run_deadline(decision.job)
    return (
        decision.job.reason == Reason.STORAGE_UNAVAILABLE
        and _has_responded(decision, within_s=SAVE_STALL_S)
        and decision.hold is None
        and (deadline is None or decision.now < deadline)
    )


def _has_responded(decision: JobDecision, within_s: float) -> bool:
    silent_since = decision.job.unreachable_since
    return silent_since is None or decision.now - silent_since < within_s


def _add_unreachable_note(text: str, group: ObservedGroup) -> str:
    return f"{text}; {group.unreachable_text}" if group.unreachable_text is not None else text


def _handle_run_timeout(decision: JobDecision, group: ObservedGroup) -> bool:
    """Make the group save and end at ``timeouts.run_hours``. Return whether that time has come."""
    deadline = run_deadline(decision.job)
    # A job whose ranks have all succeeded may store its results even after the deadline. It may not
    # if it waits for storage, which can take forever, or if this limit is already ending it.
    is_finishing = (
        decision.attempt.have_all_ranks_succeeded
        and decision.job.reason != Reason.STORAGE_UNAVAILABLE
    )
    if deadline is None or (is_finishing and decision.attempt.reason != Reason.RUN_TIMEOUT):
        return False
    if decision.now < deadline:
        decision.decide_again_at(deadline)
        return False
    if decision.attempt.reason != Reason.RUN_TIMEOUT:
        text = run_timeout_text(decision.job)
        decision.add_event(EventReason.ENDING, text)
        decision.update_attempt(reason=str(Reason.RUN_TIMEOUT), message=text)
    grace_s = grace_period(decision.job.spec.timeouts.grace_s, decision.attempt.ranks)
    _end_group(decision, group, grace_s, save=True)
    return True


def _handle_absence(decision: JobDecision, group: ObservedGroup) -> bool:
    """Handle a group that Ray no longer knows. Return whether this rule applies.

    The attempt is lost once its ranks have certainly ended. Until then, the job only waits.
    """
    absence = group.view.absence
    # An ENDING attempt is left to ``_end_group``, which notices by itself that the group is gone.
    if (
        group.presence is not GroupPresence.ABSENT
        or absence is None
        or decision.attempt.state is AttemptState.ENDING
    ):
        return False
    if decision.attempt.state is AttemptState.PLANNED and absence.missing is AbsenceKind.GROUP:
        return False  # the group is not created yet
    if _is_over(decision, group.view):
        lose_attempt(
            decision,
            Reason.GROUP_LOST,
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
        Reason.START_TIMEOUT,
        f"the group was not ready within timeouts.start_s = {start_s:g} s{detail}",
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
        text = "a new coordinator is connecting to its agents"
    if state is JobState.RECOVERING and report.incidents:
        text = report.incidents[-1].message
    decision.set_job_state(state, reason, report.message or text)
    return True


RULES: tuple[Callable[[JobDecision, ObservedGroup], bool], ...] = (
    _handle_outcome,
    _handle_cancel,
    _handle_suspend,
    _handle_run_timeout,
    _handle_absence,
    _handle_start_timeout,
    _create_group,
    _follow_report,
)


def _end_group(
    decision: JobDecision,
    group: ObservedGroup,
    grace_s: float,
    save: bool,
    will_resume: bool = False,
) -> None:
    """Ask the group to end, in each pass until its outcome is known or the time is up.

    ``grace_s``: between SIGTERM and SIGKILL. ``save``: store the newest state first.
    ``will_resume``: the job is being suspended, so the group may wait for its storage.
    """
    if decision.attempt.state is not AttemptState.ENDING:
        decision.set_attempt_state(AttemptState.ENDING)
        # The time limit counts from now. The view still has the time spent in the previous state.
        group = replace(group, view=replace(group.view, in_state_s=0.0))
    limit_s = _time_to_end_s(decision, grace_s, save)
    if will_resume and _may_wait_for_storage(decision):
        left_s = END_MARGIN_S  # renewed in each pass, so the time is never up
    else:
        left_s = limit_s - group.view.in_state_s
    if _is_over(decision, group.view):  # the group is gone, and its ranks have certainly ended
        if will_resume:
            record_loss_while_leaving(decision, report=None)
        _begin_removal(decision, message="its group disappeared before it reported an outcome")
    elif left_s <= 0:
        text = f"its group did not end within {limit_s:g} s"
        decision.add_event(EventReason.ENDING, f"{text}; KeepStep removes it")
        _begin_removal(decision, message=text)
    else:
        spec = build_group_spec(decision.job, decision.attempt, group.layout)
        decision.add_action(AssignGroup(spec, Assignment(end=EndOrder(grace_s, save, will_resume))))
        decision.decide_again_at(decision.now + left_s)


def _time_to_end_s(decision: JobDecision, grace_s: float, save: bool) -> float:
    """Return how long the group may take to end before it is removed.

    Beyond the grace period and a margin, it gets ``SAVE_STALL_S`` if it is expected to save.
    The time starts again whenever that save makes progress: see ``GroupView.in_state_s``.
    """
    has_answered = decision.attempt.report_version > 0
    if not has_answered:  # so it has nothing to save
        return grace_s + END_MARGIN_S if _is_suspending(decision) else NEVER_ANSWERED_S
    # Users cancel a job to give up on a group that no longer responds. So outside a suspend,
    # ``save`` earns extra time only while the group responds.
    responds = _has_responded(decision, within_s=END_MARGIN_S)
    # If all ranks have finished, the last checkpoint is being written.
    if _is_suspending(decision) or decision.attempt.have_all_ranks_succeeded or (save and responds):
        return grace_s + SAVE_STALL_S + END_MARGIN_S
    return grace_s + END_MARGIN_S


def _begin_removal(decision: JobDecision, outcome: Outcome | None = None, **facts: Any) -> None:
    """Mark the attempt as REMOVING, and remove its group. ``facts``: more of its fields."""
    # If the attempt's reason is PREEMPTED already, the server has taken the nodes from a job that
    # was unable to save for too long. The group's report does not say so. So begin the message with
    # that explanation (OVERSTAYED), unless ``facts`` give another reason.
    was_preempted = decision.attempt.reason == Reason.PREEMPTED
    if was_preempted and facts.get("reason", Reason.PREEMPTED) == Reason.PREEMPTED:
        facts["message"] = "; ".join(filter(None, (OVERSTAYED, facts.get("message"))))
    facts.setdefault("ended_at", decision.now)
    decision.set_attempt_state(AttemptState.REMOVING, outcome=outcome, **facts)
    decision.add_action(RemoveGroup(decision.job.id, decision.attempt.number))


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
        job.desired is DesiredJobState.CANCEL
        and not has_final_outcome
        and not job.state.final
        and job.state is not JobState.CANCELLING
    )
    if is_newly_cancelled:
        decision.set_job_state(
            JobState.CANCELLING, Reason.CANCEL_REQUESTED, "cancel requested; removing its resources"
        )
    elif (
        out_of_reach
        and not has_no_ranks_left(attempt)
        and not _is_over(decision, view)
        and problem is None
    ):
        # Everything reachable is removed. The rest ends on its own, and is removed again once it
        # must have ended.
        _explain_slow_removal(
            decision,
            "lost a node; if the node is only disconnected, "
            "its ranks end on their own within seconds",
        )
        return
    elif removed and view.presence is GroupPresence.ABSENT:
        decision.set_attempt_state(AttemptState.ENDED)
        # The ended attempt can no longer verify its resumes, so mark them as unverified.
        give_up_verdicts(decision)
        if not job.state.final:
            _settle_after_removal(decision)
        return
    elif problem is not None:
        _explain_slow_removal(decision, f"cannot be removed yet: {problem}; KeepStep tries again")
    decision.add_action(RemoveGroup(job.id, attempt.number))


def _explain_slow_removal(decision: JobDecision, why: str) -> None:
    """Explain the delay. The job's state stays, because ranks may still be running."""
    if not decision.job.state.final:
        decision.set_job_state(
            decision.job.state, Reason.NOT_REMOVED, f"attempt {decision.attempt.number} {why}"
        )


def _settle_after_removal(decision: JobDecision) -> None:
    """Set the job's next state after its attempt was removed completely."""
    if has_made_progress(decision.job, decision.attempt):
        decision.update_job(stalled=0)  # the count of attempts lost in a row without progress
    _set_next_state(decision)
    # Forget the part of the scheduler's state that was about the ended attempt.
    scheduling = replace(
        decision.job.turn,
        claim=None,
        trains_since=None,
        stays_until=None,
        held_since=None,
        unable_to_save=None,
    )
    decision.update_job(unreachable_since=None, saving=None, turn=scheduling)


def _set_next_state(decision: JobDecision) -> None:
    """End, suspend or requeue a job whose attempt has ended, by its outcome and the user's wish."""
    job = decision.job
    attempt = decision.attempt
    if attempt.outcome is Outcome.SUCCEEDED:
        decision.set_job_state(
            JobState.SUCCEEDED, Reason.COMPLETED, attempt.message, ended_at=attempt.ended_at
        )
    elif job.state is JobState.CANCELLING:
        decision.set_job_state(
            JobState.CANCELLED,
            Reason.CANCELLED,
            f"cancelled; all its processes have ended{unsaved_remark(job, attempt)}",
            ended_at=decision.now,
        )
    elif attempt.outcome is Outcome.FAILED or attempt.reason == Reason.RUN_TIMEOUT:
        decision.set_job_state(
            JobState.FAILED,
            attempt.reason,
            attempt.message + unsaved_remark(job, attempt),
            ended_at=attempt.ended_at,
        )
    elif not job.spec.restart.enabled:
        cause = attempt.message or "the ranks had to stop"
        decision.set_job_state(
            JobState.FAILED,
            Reason.BUDGET_SPENT,
            f"{cause}; {RESTARTS_FORBIDDEN}",
            ended_at=attempt.ended_at or decision.now,
        )
    elif attempt.reason == Reason.NEEDS_ACTION:
        _ask_for_action(decision)
    elif job.is_suspended_by_keepstep:
        suspend_job(
            decision,
            f"suspended, because {WHY_PAUSED}; "
            f"read its warning, and run `keepstep resume {job.id}` to train on",
        )
    elif job.desired is DesiredJobState.SUSPEND:
        suspend_job(decision, "suspended; all its processes have ended")
    else:
        _hold_or_requeue(decision)


def _ask_for_action(decision: JobDecision) -> None:
    """Suspend a job that restarts don't help, until its owner resumes it. A trial fails instead."""
    job = decision.job
    attempt = decision.attempt
    if job.spec.trial:
        decision.set_job_state(
            JobState.FAILED, Reason.NO_PROGRESS, attempt.message, ended_at=attempt.ended_at
        )
        return
    decision.update_job(desired=DesiredJobState.SUSPEND, paused_attempt=attempt.number)
    text = f"{attempt.message}. To train on, run `keepstep resume {job.id}`"
    suspend_job(decision, text, Reason.NEEDS_ACTION)


def _hold_or_requeue(decision: JobDecision) -> None:
    """Put a job that should still run back into the queue, unless a hold keeps it suspended."""
    job = decision.job
    attempt = decision.attempt
    if decision.hold:
        keep_held(decision, decision.hold)
    elif attempt.reason == Reason.SUSPEND_REQUESTED:
        resume_job(decision, "resumed while it was being suspended; waiting for nodes")
    elif attempt.reason in REQUEUED:
        requeue_job(decision)
    elif attempt.reason == Reason.TAKEN_DOWN:
        decision.set_job_state(
            JobState.PENDING,
            Reason.RESUMED,
            f"waiting for nodes after `keepstep down` or a shutdown; {describe_resume_point(job)}",
        )
    else:
        # The attempt was lost, so the job may have to pause before its next one.
        relaunch_job(decision)
