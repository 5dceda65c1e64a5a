"""Decides what happens to one job: (job, newest attempt, view of its group, now) -> JobStep.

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
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

from keepstep.reasons import EventReason, Reason
from orchestrator.core.actions import EndGroup, JobUpdate, RemoveGroup, ReviseGroup
from orchestrator.core.insights.missing_files import explain_missing_files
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
from orchestrator.core.lifecycle.reports import apply_report, record_report_problem, refuse_outdated
from orchestrator.core.lifecycle.unsaved_work import unsaved_remark
from orchestrator.core.lifecycle.verification import WHY_PAUSED, give_up_verdicts
from orchestrator.core.model.absence import AbsenceKind
from orchestrator.core.model.entities import Attempt, GroupPresence, GroupView, Job
from orchestrator.core.model.holds import PAUSE_WITHIN_S, JobHold, make_rung_hold
from orchestrator.core.model.states import AttemptState, DesiredJobState, JobState
from workers.contract.group_spec import grace_period
from workers.contract.messages import GroupPhase, GroupReport, Outcome
from workers.policy.checkpoints.final_checkpoint import FINAL_SAVE_S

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
MISSING: dict[AbsenceKind, str] = {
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

    ``report``: None unless it has news; ``away``: a text that says since when the group is silent,
    None for short silences.
    """

    presence: GroupPresence
    report: GroupReport | None
    roots: StorageLayout
    away: str | None
    view: GroupView


def decide_job(
    job: Job,
    attempt: Attempt | None,
    view: GroupView | None,
    removed: bool,
    now: float,
    roots: StorageLayout,
    problem: str | None = None,
    hold: JobHold | None = None,
    must_leave: bool = False,
    without_storage: frozenset[str] = frozenset(),
) -> JobUpdate:
    """Decide about one job.

    ``view``: required unless the attempt is ENDED or missing; ``removed``: whether the removal had
    finished before this observation; ``problem``: why the removal failed; ``without_storage``: see
    ``ClusterView``.
    """
    d = JobDecision(job, attempt, now, hold, must_leave)
    if attempt is None or attempt.state is AttemptState.ENDED:
        decide_without_group(d)
        return d.step()
    assert view is not None, f"{job.id}: attempt {attempt.number} was not looked at"
    if job.state.final and attempt.state is not AttemptState.REMOVING:
        d.set_attempt_state(AttemptState.REMOVING)
    if d.attempt.state is AttemptState.REMOVING:
        refund_failed_start(d, without_storage)
        _handle_removal(d, view, removed, problem)
        return d.step()
    if view.invalid is not None:
        record_report_problem(d, view.invalid)
    report = _find_new_report(view, attempt)
    if report is not None:
        report = explain_missing_files(refuse_outdated(report, job, attempt), job)
    # A new coordinator has nothing to report until it finds its agents.
    stale = view.presence is GroupPresence.PRESENT and report is None
    presence = GroupPresence.SILENT if stale else view.presence
    seen = ObservedGroup(presence, report, roots, _reachability(d, presence), view)
    if report is not None:
        apply_report(d, report)
    for rule in RULES:
        if rule(d, seen):
            break
    return d.step()


def begin_takedown(job: Job, attempt: Attempt, now: float) -> JobUpdate | None:
    """Make a running attempt save its state and end, as for a suspend.

    Return None if it is already ending for another reason.
    """
    if (
        attempt.state not in (AttemptState.PLANNED, AttemptState.ACTIVE)
        or job.desired is not DesiredJobState.RUN
    ):
        return None
    d = JobDecision(job, attempt, now)
    d.learn_attempt(reason=str(Reason.TAKEN_DOWN))
    return d.step()


def record_takedown(job: Job, attempt: Attempt | None, now: float) -> JobUpdate | None:
    """Record that `keepstep down` ended the job's group, which costs no restart budget.

    Return None if there is nothing to record.
    """
    if (
        attempt is None
        or attempt.state is AttemptState.ENDED
        or job.desired is not DesiredJobState.RUN
    ):
        return None
    if (
        attempt.state in (AttemptState.ENDING, AttemptState.REMOVING)
        and attempt.reason != Reason.TAKEN_DOWN
    ):
        return None
    d = JobDecision(job, attempt, now)
    if attempt.state is not AttemptState.REMOVING:
        unsaved = "its newest state was not saved"
        d.set_attempt_state(
            AttemptState.REMOVING,
            outcome=Outcome.LOST,
            reason=str(Reason.TAKEN_DOWN),
            message=unsaved,
            ended_at=now,
        )
    parts = (
        "`keepstep down` or a shutdown stopped it until the server is back",
        d.attempt.message,
        describe_resume_point(job),
    )
    d.set_job_state(JobState.RECOVERING, Reason.TAKEN_DOWN, "; ".join(filter(None, parts)))
    d.learn(saving=None)
    return d.step()


def has_no_ranks_left(attempt: Attempt) -> bool:
    """Return whether the attempt is over, and each of its nodes has reported the end of
    its ranks.
    """
    return (
        attempt.state is AttemptState.ENDED
        or attempt.outcome is Outcome.SUCCEEDED
        or attempt.intake.all_ranks_ended
    )


def _reachability(d: JobDecision, presence: GroupPresence) -> str | None:
    """Record since when the group has not answered.

    Return that as text, or None for short silences.
    """
    if presence is GroupPresence.PRESENT or (
        d.attempt.state is AttemptState.PLANNED and presence is not GroupPresence.UNKNOWN
    ):
        d.learn(unreachable_since=None)
        return None
    since = d.job.unreachable_since if d.job.unreachable_since is not None else d.now
    d.learn(unreachable_since=since)
    if d.now - since < UNREACHABLE_S:
        d.look_again(since + UNREACHABLE_S)
        return None
    return f"unreachable, last seen {datetime.fromtimestamp(since, UTC):%b %-d at %H:%M:%S} UTC"


def _is_over(d: JobDecision, view: GroupView) -> bool:
    """Return whether all ranks of a missing group have certainly ended.

    If not yet, decide again when they have.
    """
    if view.presence is not GroupPresence.ABSENT or view.absence is None:
        return False
    if view.absence.over_in_s > 0:
        d.look_again(d.now + view.absence.over_in_s)
    return view.absence.over_in_s == 0


def _find_new_report(view: GroupView, attempt: Attempt) -> GroupReport | None:
    """Return the report unless a newer one is known.

    A report with an outcome always counts, because outcomes are final.
    """
    report = view.report
    return (
        report
        if report is not None
        and (report.version >= attempt.report_version or report.outcome is not None)
        else None
    )


# Rules for a live attempt. Each returns True if it has decided; the first one wins.


def _handle_outcome(d: JobDecision, seen: ObservedGroup) -> bool:
    report = seen.report
    if report is None or report.outcome is None:
        return False
    ended_at = report.ended_at or d.now
    d.learn_attempt(intake=replace(d.attempt.intake, all_ranks_ended=report.all_ranks_ended))
    asked = (
        d.job.state is JobState.CANCELLING
        or d.job.desired is DesiredJobState.CANCEL
        or d.attempt.reason == Reason.RUN_TIMEOUT
    )
    if report.reason in REQUEUED and not asked:
        record_loss_while_leaving(d, report)
        _remove(
            d,
            outcome=report.outcome,
            reason=report.reason,
            message=report.message,
            ended_at=ended_at,
        )
    elif _is_suspending(d) and report.outcome in (Outcome.STOPPED, Outcome.LOST):
        # Not a failure, whatever ended it.
        record_loss_while_leaving(d, report)
        unsaved = (
            f"its newest state could not be saved: {report.unsaved}"
            if report.unsaved is not None
            else ""
        )
        message = report.message if report.outcome is Outcome.LOST else unsaved
        _remove(
            d,
            outcome=report.outcome,
            reason=str(_why_suspending(d)),
            message=message,
            ended_at=ended_at,
        )
    elif report.outcome is Outcome.LOST or (report.outcome is Outcome.STOPPED and not asked):
        reported = any(
            incident.recovered_at is None and not incident.number for incident in report.incidents
        )
        lose_attempt(d, Reason(report.reason), report.message, ended_at, reported=reported)
    else:
        timed_out = (
            d.attempt.reason == Reason.RUN_TIMEOUT and report.outcome is not Outcome.SUCCEEDED
        )
        reason, message = (
            (Reason.RUN_TIMEOUT, d.attempt.message)
            if timed_out
            else (report.reason, report.message)
        )
        _remove(d, outcome=report.outcome, reason=str(reason), message=message, ended_at=ended_at)
    return True


def job_grace_s(job: Job, attempt: Attempt | None) -> float:
    """Return the seconds between SIGTERM and SIGKILL, as a cancel request or else the spec wants
    them.
    """
    return (
        job.grace_s
        if job.grace_s is not None
        else grace_period(job.spec.timeouts.grace_s, attempt.ranks if attempt else ())
    )


def _cancel(d: JobDecision, seen: ObservedGroup) -> bool:
    if d.job.desired is not DesiredJobState.CANCEL:
        return False
    d.set_job_state(
        JobState.CANCELLING,
        Reason.CANCEL_REQUESTED,
        _ending_text("cancel requested; ending its ranks", seen),
    )
    if d.attempt.state is AttemptState.PLANNED and seen.presence is GroupPresence.ABSENT:
        _remove(d)
    else:
        _end(d, seen, job_grace_s(d.job, d.attempt), save=not d.job.forced)
    return True


def _is_suspending(d: JobDecision) -> bool:
    """Return whether the attempt is to be suspended or taken down, or already is.

    Cancel and the run limit come first.
    """
    begun = d.attempt.reason in ON_PURPOSE or d.must_leave
    return (
        d.job.desired is not DesiredJobState.CANCEL
        and d.attempt.reason != Reason.RUN_TIMEOUT
        and (begun or d.job.desired is DesiredJobState.SUSPEND)
    )


def _ignores_hold(d: JobDecision) -> bool:
    """Return whether a held job has had its time to pause and save.

    Otherwise a job that cannot do so would have no cost limit.
    """
    turn = d.job.turn
    since = None if d.hold is None else turn.held_since or d.now
    if since != turn.held_since:
        d.learn(turn=replace(turn, held_since=since))
    if (
        since is None
        or d.job.desired is not DesiredJobState.RUN
        or d.attempt.reason == Reason.RUN_TIMEOUT
    ):
        return False
    pausing_s = grace_period("auto", d.attempt.ranks) + 2 * min(turn.save_s, FINAL_SAVE_S)
    due = since + (0.0 if d.job.state is JobState.STARTING else PAUSE_WITHIN_S + pausing_s)
    if d.attempt.have_all_ranks_succeeded:
        due += FINISH_WITHIN_S
    if d.now < due:
        d.look_again(due)
    return d.now >= due


def _why_suspending(d: JobDecision) -> Reason:
    if d.job.desired is not DesiredJobState.RUN:
        return Reason.SUSPEND_REQUESTED
    if d.attempt.reason in (Reason.TAKEN_DOWN, Reason.PREEMPTED):
        return Reason(d.attempt.reason)
    return Reason.PREEMPTED if d.must_leave else Reason.SUSPEND_REQUESTED


def _suspend(d: JobDecision, seen: ObservedGroup) -> bool:
    if not (_is_suspending(d) or _ignores_hold(d)):
        return False
    wanted = (
        "suspend requested"
        if d.job.desired is DesiredJobState.SUSPEND
        else "resume requested, which takes effect once it is suspended"
    )
    wanted = d.hold.why if d.hold and d.job.desired is DesiredJobState.RUN else wanted
    if d.job.is_paused_by_verification:
        wanted = WHY_PAUSED
    reason = _why_suspending(d)
    if reason is Reason.TAKEN_DOWN:
        wanted = "`keepstep down`, a shutdown or an upgrade stops its cluster"
    d.learn_attempt(reason=str(reason))
    if reason is Reason.PREEMPTED:  # the job gets that reason once it is back in the queue
        wanted = OVERSTAYED
        reason = Reason.SUSPEND_REQUESTED
    if seen.report is not None and seen.report.waits_for_storage:
        d.set_job_state(d.job.state, Reason.STORAGE_UNAVAILABLE, f"{wanted}; {seen.report.message}")
    elif d.job.reason != Reason.STORAGE_UNAVAILABLE:
        # It stays until the group has ended, see ``_outwaits_storage``.
        d.set_job_state(
            d.job.state,
            reason,
            _ending_text(f"{wanted}; saving its state and ending its ranks", seen),
        )
    if d.attempt.state is AttemptState.PLANNED and seen.presence is GroupPresence.ABSENT:
        _remove(d, message="it had not started")
    else:
        _end(
            d,
            seen,
            grace_period(d.job.spec.timeouts.grace_s, d.attempt.ranks),
            save=True,
            will_resume=reason is not Reason.TAKEN_DOWN,
        )
    return True


def _outwaits_storage(d: JobDecision) -> bool:
    """Return whether a suspend has no deadline, because the job had to wait for its storage.

    Limits of cost and time still apply.
    """
    # A job can fake an outage, and must not defy an operator or the queue.
    if d.job.suspended_by is not None or d.must_leave:
        return False
    limit = run_deadline(d.job)
    responds = d.job.unreachable_since is None or d.now - d.job.unreachable_since < FINAL_SAVE_S
    return (
        d.job.reason == Reason.STORAGE_UNAVAILABLE
        and responds
        and d.hold is None
        and (limit is None or d.now < limit)
    )


def _ending_text(text: str, seen: ObservedGroup) -> str:
    return f"{text}; {seen.away}" if seen.away is not None else text


def _handle_run_timeout(d: JobDecision, seen: ObservedGroup) -> bool:
    limit = run_deadline(d.job)
    is_finishing = d.attempt.have_all_ranks_succeeded and d.job.reason != Reason.STORAGE_UNAVAILABLE
    if limit is None or (is_finishing and d.attempt.reason != Reason.RUN_TIMEOUT):
        return False
    if d.now < limit:
        d.look_again(limit)
        return False
    if d.attempt.reason != Reason.RUN_TIMEOUT:
        d.tell(EventReason.ENDING, run_timeout_text(d.job))
        d.learn_attempt(reason=str(Reason.RUN_TIMEOUT), message=run_timeout_text(d.job))
    _end(d, seen, grace_period(d.job.spec.timeouts.grace_s, d.attempt.ranks), save=True)
    return True


def _handle_absence(d: JobDecision, seen: ObservedGroup) -> bool:
    absence = seen.view.absence
    if (
        seen.presence is not GroupPresence.ABSENT
        or absence is None
        or d.attempt.state is AttemptState.ENDING
    ):
        return False
    if d.attempt.state is AttemptState.PLANNED and absence.missing is AbsenceKind.GROUP:
        return False  # the group is not created yet
    if _is_over(d, seen.view):
        lose_attempt(d, Reason.GROUP_LOST, MISSING[absence.missing], d.now - absence.for_s)
    elif seen.away is not None:
        text = (
            f"{seen.away}; {MISSING[absence.missing]}; "
            "the job starts again once all its old ranks have ended"
        )
        d.set_job_state(d.job.state, Reason.UNREACHABLE, text)
    return True


def _handle_start_timeout(d: JobDecision, seen: ObservedGroup) -> bool:
    getting_ready = d.attempt.state is AttemptState.PLANNED or (
        seen.report is not None
        and seen.report.phase in (GroupPhase.PLACING, GroupPhase.WARMING)
        and d.attempt.started_at is None
    )
    if not getting_ready or seen.presence is GroupPresence.UNKNOWN:
        return False
    start_s = d.job.spec.timeouts.start_s
    prepares = (
        d.attempt.state is not AttemptState.PLANNED
        and build_group_spec(d.job, d.attempt, seen.roots).prepares
    )
    left_s = (
        start_s + prepares * d.job.spec.timeouts.prepare_s + START_MARGIN_S - seen.view.in_state_s
    )
    if left_s > 0:
        d.look_again(d.now + left_s)
        return False
    detail = f": {seen.report.message}" if seen.report is not None else ""
    lose_attempt(
        d,
        Reason.START_TIMEOUT,
        f"the group was not ready within timeouts.start_s = {start_s:g} s{detail}",
        d.now,
    )
    return True


def _create_group(d: JobDecision, seen: ObservedGroup) -> bool:
    if d.attempt.state is not AttemptState.PLANNED or seen.presence not in (
        GroupPresence.ABSENT,
        GroupPresence.SILENT,
    ):
        return False
    d.add_action(plan_group_creation(d.job, d.attempt, seen.roots))
    return True


def _follow(d: JobDecision, seen: ObservedGroup) -> bool:
    if seen.away is not None:
        why = f" ({seen.view.problem})" if seen.view.problem is not None else ""
        over = (
            seen.presence is GroupPresence.UNKNOWN
            and seen.view.absence is not None
            and seen.view.absence.over_in_s == 0
        )
        state = JobState.RECOVERING if over and d.job.state is JobState.RUNNING else d.job.state
        follows = (
            "its ranks have ended; it is placed again when a cluster is available"
            if over
            else "its ranks are left running"
        )
        d.set_job_state(state, Reason.UNREACHABLE, f"{seen.away}; {follows}{why}")
    if seen.report is None:
        return False
    shown = STATE_OF_PHASE[seen.report.phase]
    if (
        shown is not None
        and seen.report.revision is not None
        and seen.report.revision < d.job.turn.revision
    ):
        d.add_action(
            ReviseGroup(build_group_spec(d.job, d.attempt, seen.roots), tuple(d.job.spec.secrets))
        )
    if seen.report.waits_for_storage:
        state = JobState.RECOVERING if seen.report.phase is GroupPhase.RECOVERING else d.job.state
        d.set_job_state(state, Reason.STORAGE_UNAVAILABLE, seen.report.message)
        return True
    if shown is None:
        return True
    state, reason, text = shown
    if state is JobState.STARTING and d.job.state in (JobState.RUNNING, JobState.RECOVERING):
        state = JobState.RECOVERING
        reason = Reason.RECOVERING
        text = "a new coordinator is connecting to its agents"
    if state is JobState.RECOVERING and seen.report.incidents:
        text = seen.report.incidents[-1].message
    d.set_job_state(state, reason, seen.report.message or text)
    return True


RULES: tuple[Callable[[JobDecision, ObservedGroup], bool], ...] = (
    _handle_outcome,
    _cancel,
    _suspend,
    _handle_run_timeout,
    _handle_absence,
    _handle_start_timeout,
    _create_group,
    _follow,
)


def _end(
    d: JobDecision, seen: ObservedGroup, grace_s: float, save: bool, will_resume: bool = False
) -> None:
    """Ask the group to end, and repeat that until its outcome is known or the time limit is
    reached.
    """
    if d.attempt.state is not AttemptState.ENDING:
        d.set_attempt_state(AttemptState.ENDING)
        seen = replace(seen, view=replace(seen.view, in_state_s=0.0))
    # If all ranks have finished, the last checkpoint is being written. A group that never answered
    # has nothing to save.
    answered = d.attempt.report_version > 0
    # A cancel is also how users give up a silent group.
    responds = d.job.unreachable_since is None or d.now - d.job.unreachable_since < END_MARGIN_S
    saves = answered and (
        _is_suspending(d) or d.attempt.have_all_ranks_succeeded or (save and responds)
    )
    limit_s = (
        grace_s + (FINAL_SAVE_S if saves else 0.0) + END_MARGIN_S
        if answered or _is_suspending(d)
        else NEVER_ANSWERED_S
    )
    left_s = (
        END_MARGIN_S if will_resume and _outwaits_storage(d) else limit_s - seen.view.in_state_s
    )
    if _is_over(d, seen.view):
        if will_resume:
            record_loss_while_leaving(d, None)
        _remove(d, message="its group disappeared before it reported an outcome")
    elif left_s <= 0:
        text = f"its group did not end within {limit_s:g} s"
        d.tell(EventReason.ENDING, f"{text}; KeepStep removes it")
        _remove(d, message=text)
    else:
        d.add_action(EndGroup(d.job.id, d.attempt.number, grace_s, save, will_resume))
        d.look_again(d.now + left_s)


def _remove(d: JobDecision, outcome: Outcome | None = None, **facts: Any) -> None:
    # By the server, so no report says why.
    if d.attempt.reason == facts.get("reason", d.attempt.reason) == Reason.PREEMPTED:
        facts["message"] = "; ".join(filter(None, (OVERSTAYED, facts.get("message"))))
    d.set_attempt_state(AttemptState.REMOVING, outcome=outcome, **{"ended_at": d.now, **facts})
    d.add_action(RemoveGroup(d.job.id, d.attempt.number))


def _handle_removal(d: JobDecision, view: GroupView, removed: bool, problem: str | None) -> None:
    job = d.job
    attempt = d.attempt
    unsettled = attempt.outcome not in (Outcome.SUCCEEDED, Outcome.FAILED)
    out_of_reach = (
        view.presence is GroupPresence.ABSENT
        and view.absence is not None
        and view.absence.out_of_reach
    )
    cancelled_late = (
        job.desired is DesiredJobState.CANCEL
        and unsettled
        and not job.state.final
        and job.state is not JobState.CANCELLING
    )
    if cancelled_late:
        d.set_job_state(
            JobState.CANCELLING, Reason.CANCEL_REQUESTED, "cancel requested; removing its resources"
        )
    elif (
        out_of_reach
        and not has_no_ranks_left(attempt)
        and not _is_over(d, view)
        and problem is None
    ):
        # Everything reachable is removed. The rest ends on its own, and is removed again once it
        # must have ended.
        _explain_slow_removal(
            d,
            "lost a node; if the node is only disconnected, "
            "its ranks end on their own within seconds",
        )
        return
    elif removed and view.presence is GroupPresence.ABSENT:
        d.set_attempt_state(AttemptState.ENDED)
        give_up_verdicts(d)
        if not job.state.final:
            _settle(d)
        return
    elif problem is not None:
        _explain_slow_removal(d, f"cannot be removed yet: {problem}; KeepStep tries again")
    d.add_action(RemoveGroup(job.id, attempt.number))


def _explain_slow_removal(d: JobDecision, why: str) -> None:
    """Explain the delay. The job's state stays, because ranks may still be running."""
    if not d.job.state.final:
        d.set_job_state(d.job.state, Reason.NOT_REMOVED, f"attempt {d.attempt.number} {why}")


def _settle(d: JobDecision) -> None:
    """Set the job's next state after its attempt was removed completely."""
    if has_made_progress(d.job, d.attempt):
        d.learn(stalled=0)
    job = d.job
    attempt = d.attempt
    if attempt.outcome is Outcome.SUCCEEDED:
        d.set_job_state(
            JobState.SUCCEEDED, Reason.COMPLETED, attempt.message, ended_at=attempt.ended_at
        )
    elif job.state is JobState.CANCELLING and job.is_at_target:
        d.set_job_state(
            JobState.SUCCEEDED, Reason.COMPLETED, "reached the target of its study", ended_at=d.now
        )
    elif job.state is JobState.CANCELLING:
        d.set_job_state(
            JobState.CANCELLED,
            Reason.CANCELLED,
            f"cancelled; all its processes have ended{unsaved_remark(job, attempt)}",
            ended_at=d.now,
        )
    elif attempt.outcome is Outcome.FAILED or attempt.reason == Reason.RUN_TIMEOUT:
        d.set_job_state(
            JobState.FAILED,
            attempt.reason,
            attempt.message + unsaved_remark(job, attempt),
            ended_at=attempt.ended_at,
        )
    elif job.is_paused_by_verification:
        suspend_job(
            d,
            f"suspended, because {WHY_PAUSED}; "
            f"read its warning, and run `keepstep resume {job.id}` to train on",
        )
    elif job.desired is DesiredJobState.SUSPEND:
        suspend_job(d, "suspended; all its processes have ended")
    elif hold := (make_rung_hold(job) if attempt.reason == Reason.AT_RUNG else d.hold):
        keep_held(d, hold)
    elif attempt.reason == Reason.SUSPEND_REQUESTED:
        resume_job(d, "resumed while it was being suspended; waiting for nodes")
    elif attempt.reason in REQUEUED:
        requeue_job(d)
    elif attempt.reason == Reason.TAKEN_DOWN:
        d.set_job_state(
            JobState.PENDING,
            Reason.RESUMED,
            f"waiting for nodes after `keepstep down` or a shutdown; {describe_resume_point(job)}",
        )
    else:
        relaunch_job(d)
    turn = replace(
        d.job.turn,
        claim=None,
        trains_since=None,
        stays_until=None,
        held_since=None,
        unable_to_save=None,
    )
    d.learn(unreachable_since=None, saving=None, turn=turn)
