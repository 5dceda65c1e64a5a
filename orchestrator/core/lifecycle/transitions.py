"""Decides what happens to one job: (job, newest attempt, view of its group, now) -> JobStep. PURE. ``inactive_jobs`` has the rules for jobs
without a group.

Invariants
- A job is placed again or becomes final only after its attempt has ENDED, that is, after the group was removed and not seen again. So a
  job never has two groups, and a final job leaves nothing behind.
- A silent group is left alone. It counts as lost only if Ray reports that it does not exist, for longer than its ranks could survive.
- Failures are stored with the job, so restart budgets survive every restart.
- Suspending an attempt cannot be undone. If the user resumes the job meanwhile, it gets a new attempt afterwards.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

from keepstep.reasons import EventReason, Reason
from orchestrator.core.actions import EndGroup, JobStep, RemoveGroup, ReviseGroup
from orchestrator.core.insights.missing_files import explained
from orchestrator.core.lifecycle.decision import JobDecision
from orchestrator.core.lifecycle.group_spec import Roots, creation, group_spec
from orchestrator.core.lifecycle.inactive_jobs import (
    continues_from,
    keep_held,
    requeue,
    resume,
    run_limit,
    run_timeout_text,
    suspend,
    without_group,
)
from orchestrator.core.lifecycle.lost_attempts import (
    ON_PURPOSE,
    REQUEUED,
    gained,
    lose,
    record_loss_while_leaving,
    refund_failed_start,
    relaunch,
)
from orchestrator.core.lifecycle.preemptibility import EXCUSED_S
from orchestrator.core.lifecycle.reports import learn, refuse_outdated, tell_problem
from orchestrator.core.lifecycle.unsaved_work import unsaved_remark
from orchestrator.core.lifecycle.verification import WHY_PAUSED, give_up_verdicts
from orchestrator.core.model.absence import Missing
from orchestrator.core.model.entities import Attempt, GroupView, Job, Presence
from orchestrator.core.model.holds import PAUSE_WITHIN_S, Hold, at_rung
from orchestrator.core.model.states import AttemptState, Desired, JobState
from workers.contract.group_spec import grace_period
from workers.contract.messages import GroupPhase, GroupReport, Outcome
from workers.policy.checkpoints.final_checkpoint import FINAL_SAVE_S

END_MARGIN_S = 60.0  # after the grace period, before a group that does not end is removed
NEVER_ANSWERED_S = 10.0  # time to end for a group that never answered, which has no ranks yet
UNREACHABLE_S = 10.0  # shorter silences are not reported
START_MARGIN_S = 60.0  # lets the coordinator report a slow start first
FINISH_WITHIN_S = 3600.0  # more time for a held job that says that it only has to store its results
OVERSTAYED = f"another job needs the room, and this one has been unable to save its state for {EXCUSED_S / 3600:g} h"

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
MISSING: dict[Missing, str] = {
    Missing.GROUP: "Ray no longer knows the group: its coordinator and placement group are gone",
    Missing.NODE: "a node has left the cluster, and Ray no longer knows the group",
    Missing.RAY: "Ray was restarted and does not know the group",
    Missing.LOCAL_RAY: "Ray was restarted and does not know the group",
}


@dataclass(frozen=True)
class ObservedGroup:
    """One observation of a group. ``report``: None unless it has news; ``away``: a text that says since when the group is silent, None
    for short silences."""

    presence: Presence
    report: GroupReport | None
    roots: Roots
    away: str | None
    view: GroupView


def decide_job(
    job: Job,
    attempt: Attempt | None,
    view: GroupView | None,
    removed: bool,
    now: float,
    roots: Roots,
    problem: str | None = None,
    hold: Hold | None = None,
    must_leave: bool = False,
    without_storage: frozenset[str] = frozenset(),
) -> JobStep:
    """Decide about one job. ``view``: required unless the attempt is ENDED or missing; ``removed``: whether the removal had finished before
    this observation; ``problem``: why the removal failed; ``without_storage``: see ``World``."""
    d = JobDecision(job, attempt, now, hold, must_leave)
    if attempt is None or attempt.state is AttemptState.ENDED:
        without_group(d)
        return d.step()
    assert view is not None, f"{job.id}: attempt {attempt.number} was not looked at"
    if job.state.final and attempt.state is not AttemptState.REMOVING:
        d.attempt_is(AttemptState.REMOVING)
    if d.attempt.state is AttemptState.REMOVING:
        refund_failed_start(d, without_storage)
        _removing(d, view, removed, problem)
        return d.step()
    if view.invalid is not None:
        tell_problem(d, view.invalid)
    report = _news(view, attempt)
    if report is not None:
        report = explained(refuse_outdated(report, job, attempt), job)
    stale = view.presence is Presence.PRESENT and report is None  # a new coordinator has nothing to report until it finds its agents
    presence = Presence.SILENT if stale else view.presence
    seen = ObservedGroup(presence, report, roots, _reachability(d, presence), view)
    if report is not None:
        learn(d, report)
    for rule in RULES:
        if rule(d, seen):
            break
    return d.step()


def going_down(job: Job, attempt: Attempt, now: float) -> JobStep | None:
    """Make a running attempt save its state and end, as for a suspend. Return None if it is already ending for another reason."""
    if attempt.state not in (AttemptState.PLANNED, AttemptState.ACTIVE) or job.desired is not Desired.RUN:
        return None
    d = JobDecision(job, attempt, now)
    d.learn_attempt(reason=str(Reason.TAKEN_DOWN))
    return d.step()


def taken_down(job: Job, attempt: Attempt | None, now: float) -> JobStep | None:
    """Record that `keepstep down` ended the job's group, which costs no restart budget. Return None if there is nothing to record."""
    if attempt is None or attempt.state is AttemptState.ENDED or job.desired is not Desired.RUN:
        return None
    if attempt.state in (AttemptState.ENDING, AttemptState.REMOVING) and attempt.reason != Reason.TAKEN_DOWN:
        return None
    d = JobDecision(job, attempt, now)
    if attempt.state is not AttemptState.REMOVING:
        unsaved = "its newest state was not saved"
        d.attempt_is(AttemptState.REMOVING, outcome=Outcome.LOST, reason=str(Reason.TAKEN_DOWN), message=unsaved, ended_at=now)
    parts = ("`keepstep down` or a shutdown stopped it until the server is back", d.attempt.message, continues_from(job))
    d.job_is(JobState.RECOVERING, Reason.TAKEN_DOWN, "; ".join(filter(None, parts)))
    d.learn(saving=None)
    return d.step()


def has_no_ranks_left(attempt: Attempt) -> bool:
    """Return whether the attempt is over, and each of its nodes has reported the end of its ranks."""
    return attempt.state is AttemptState.ENDED or attempt.outcome is Outcome.SUCCEEDED or attempt.intake.all_ranks_ended


def _reachability(d: JobDecision, presence: Presence) -> str | None:
    """Record since when the group has not answered. Return that as text, or None for short silences."""
    if presence is Presence.PRESENT or (d.attempt.state is AttemptState.PLANNED and presence is not Presence.UNKNOWN):
        d.learn(unreachable_since=None)
        return None
    since = d.job.unreachable_since if d.job.unreachable_since is not None else d.now
    d.learn(unreachable_since=since)
    if d.now - since < UNREACHABLE_S:
        d.look_again(since + UNREACHABLE_S)
        return None
    return f"unreachable, last seen {datetime.fromtimestamp(since, UTC):%b %-d at %H:%M:%S} UTC"


def _is_over(d: JobDecision, view: GroupView) -> bool:
    """Return whether all ranks of a missing group have certainly ended. If not yet, decide again when they have."""
    if view.presence is not Presence.ABSENT or view.absence is None:
        return False
    if view.absence.over_in_s > 0:
        d.look_again(d.now + view.absence.over_in_s)
    return view.absence.over_in_s == 0


def _news(view: GroupView, attempt: Attempt) -> GroupReport | None:
    """Return the report unless a newer one is known. A report with an outcome always counts, because outcomes are final."""
    report = view.report
    return report if report is not None and (report.version >= attempt.report_version or report.outcome is not None) else None


# Rules for a live attempt. Each returns True if it has decided; the first one wins.


def _ended(d: JobDecision, seen: ObservedGroup) -> bool:
    report = seen.report
    if report is None or report.outcome is None:
        return False
    ended_at = report.ended_at or d.now
    d.learn_attempt(intake=replace(d.attempt.intake, all_ranks_ended=report.all_ranks_ended))
    asked = d.job.state is JobState.CANCELLING or d.job.desired is Desired.CANCEL or d.attempt.reason == Reason.RUN_TIMEOUT
    if report.reason in REQUEUED and not asked:
        record_loss_while_leaving(d, report)
        _remove(d, outcome=report.outcome, reason=report.reason, message=report.message, ended_at=ended_at)
    elif _suspending(d) and report.outcome in (Outcome.STOPPED, Outcome.LOST):  # not a failure, whatever ended it
        record_loss_while_leaving(d, report)
        unsaved = f"its newest state could not be saved: {report.unsaved}" if report.unsaved is not None else ""
        message = report.message if report.outcome is Outcome.LOST else unsaved
        _remove(d, outcome=report.outcome, reason=str(_why_suspending(d)), message=message, ended_at=ended_at)
    elif report.outcome is Outcome.LOST or (report.outcome is Outcome.STOPPED and not asked):
        reported = any(incident.recovered_at is None and not incident.number for incident in report.incidents)
        lose(d, Reason(report.reason), report.message, ended_at, reported=reported)
    else:
        timed_out = d.attempt.reason == Reason.RUN_TIMEOUT and report.outcome is not Outcome.SUCCEEDED
        reason, message = (Reason.RUN_TIMEOUT, d.attempt.message) if timed_out else (report.reason, report.message)
        _remove(d, outcome=report.outcome, reason=str(reason), message=message, ended_at=ended_at)
    return True


def grace_of(job: Job, attempt: Attempt | None) -> float:
    """Return the seconds between SIGTERM and SIGKILL, as a cancel request or else the spec wants them."""
    return job.grace_s if job.grace_s is not None else grace_period(job.spec.timeouts.grace_s, attempt.ranks if attempt else ())


def _cancel(d: JobDecision, seen: ObservedGroup) -> bool:
    if d.job.desired is not Desired.CANCEL:
        return False
    d.job_is(JobState.CANCELLING, Reason.CANCEL_REQUESTED, _ending_text("cancel requested; ending its ranks", seen))
    if d.attempt.state is AttemptState.PLANNED and seen.presence is Presence.ABSENT:
        _remove(d)
    else:
        _end(d, seen, grace_of(d.job, d.attempt), save=not d.job.forced)
    return True


def _suspending(d: JobDecision) -> bool:
    """Return whether the attempt is to be suspended or taken down, or already is. Cancel and the run limit come first."""
    begun = d.attempt.reason in ON_PURPOSE or d.must_leave
    return d.job.desired is not Desired.CANCEL and d.attempt.reason != Reason.RUN_TIMEOUT and (begun or d.job.desired is Desired.SUSPEND)


def _ignores_hold(d: JobDecision) -> bool:
    """Return whether a held job has had its time to pause and save. Otherwise a job that cannot do so would have no cost limit."""
    turn = d.job.turn
    since = None if d.hold is None else turn.held_since or d.now
    if since != turn.held_since:
        d.learn(turn=replace(turn, held_since=since))
    if since is None or d.job.desired is not Desired.RUN or d.attempt.reason == Reason.RUN_TIMEOUT:
        return False
    pausing_s = grace_period("auto", d.attempt.ranks) + 2 * min(turn.save_s, FINAL_SAVE_S)
    due = since + (0.0 if d.job.state is JobState.STARTING else PAUSE_WITHIN_S + pausing_s)
    if d.attempt.all_left:
        due += FINISH_WITHIN_S
    if d.now < due:
        d.look_again(due)
    return d.now >= due


def _why_suspending(d: JobDecision) -> Reason:
    if d.job.desired is not Desired.RUN:
        return Reason.SUSPEND_REQUESTED
    if d.attempt.reason in (Reason.TAKEN_DOWN, Reason.PREEMPTED):
        return Reason(d.attempt.reason)
    return Reason.PREEMPTED if d.must_leave else Reason.SUSPEND_REQUESTED


def _suspend(d: JobDecision, seen: ObservedGroup) -> bool:
    if not (_suspending(d) or _ignores_hold(d)):
        return False
    wanted = "suspend requested" if d.job.desired is Desired.SUSPEND else "resume requested, which takes effect once it is suspended"
    wanted = d.hold.why if d.hold and d.job.desired is Desired.RUN else wanted
    if d.job.is_paused_by_verification:
        wanted = WHY_PAUSED
    if (reason := _why_suspending(d)) is Reason.TAKEN_DOWN:
        wanted = "`keepstep down`, a shutdown or an upgrade stops its cluster"
    d.learn_attempt(reason=str(reason))
    if reason is Reason.PREEMPTED:  # the job gets that reason once it is back in the queue
        wanted, reason = OVERSTAYED, Reason.SUSPEND_REQUESTED
    if seen.report is not None and seen.report.waits_for_storage:
        d.job_is(d.job.state, Reason.STORAGE_UNAVAILABLE, f"{wanted}; {seen.report.message}")
    elif d.job.reason != Reason.STORAGE_UNAVAILABLE:  # it stays until the group has ended, see ``_outwaits_storage``
        d.job_is(d.job.state, reason, _ending_text(f"{wanted}; saving its state and ending its ranks", seen))
    if d.attempt.state is AttemptState.PLANNED and seen.presence is Presence.ABSENT:
        _remove(d, message="it had not started")
    else:
        _end(d, seen, grace_period(d.job.spec.timeouts.grace_s, d.attempt.ranks), save=True, will_resume=reason is not Reason.TAKEN_DOWN)
    return True


def _outwaits_storage(d: JobDecision) -> bool:
    """Return whether a suspend has no deadline, because the job had to wait for its storage. Limits of cost and time still apply."""
    if d.job.suspended_by is not None or d.must_leave:  # a job can fake an outage, and must not defy an operator or the queue
        return False
    limit = run_limit(d.job)
    responds = d.job.unreachable_since is None or d.now - d.job.unreachable_since < FINAL_SAVE_S
    return d.job.reason == Reason.STORAGE_UNAVAILABLE and responds and d.hold is None and (limit is None or d.now < limit)


def _ending_text(text: str, seen: ObservedGroup) -> str:
    return f"{text}; {seen.away}" if seen.away is not None else text


def _run_timeout(d: JobDecision, seen: ObservedGroup) -> bool:
    limit = run_limit(d.job)
    is_finishing = d.attempt.all_left and d.job.reason != Reason.STORAGE_UNAVAILABLE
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


def _gone(d: JobDecision, seen: ObservedGroup) -> bool:
    absence = seen.view.absence
    if seen.presence is not Presence.ABSENT or absence is None or d.attempt.state is AttemptState.ENDING:
        return False
    if d.attempt.state is AttemptState.PLANNED and absence.missing is Missing.GROUP:
        return False  # the group is not created yet
    if _is_over(d, seen.view):
        lose(d, Reason.GROUP_LOST, MISSING[absence.missing], d.now - absence.for_s)
    elif seen.away is not None:
        text = f"{seen.away}; {MISSING[absence.missing]}; the job starts again once all its old ranks have ended"
        d.job_is(d.job.state, Reason.UNREACHABLE, text)
    return True


def _never_started(d: JobDecision, seen: ObservedGroup) -> bool:
    getting_ready = d.attempt.state is AttemptState.PLANNED or (
        seen.report is not None and seen.report.phase in (GroupPhase.PLACING, GroupPhase.WARMING) and d.attempt.started_at is None
    )
    if not getting_ready or seen.presence is Presence.UNKNOWN:
        return False
    start_s = d.job.spec.timeouts.start_s
    prepares = d.attempt.state is not AttemptState.PLANNED and group_spec(d.job, d.attempt, seen.roots).prepares
    left_s = start_s + prepares * d.job.spec.timeouts.prepare_s + START_MARGIN_S - seen.view.in_state_s
    if left_s > 0:
        d.look_again(d.now + left_s)
        return False
    detail = f": {seen.report.message}" if seen.report is not None else ""
    lose(d, Reason.START_TIMEOUT, f"the group was not ready within timeouts.start_s = {start_s:g} s{detail}", d.now)
    return True


def _make(d: JobDecision, seen: ObservedGroup) -> bool:
    if d.attempt.state is not AttemptState.PLANNED or seen.presence not in (Presence.ABSENT, Presence.SILENT):
        return False
    d.do(creation(d.job, d.attempt, seen.roots))
    return True


def _follow(d: JobDecision, seen: ObservedGroup) -> bool:
    if seen.away is not None:
        why = f" ({seen.view.problem})" if seen.view.problem is not None else ""
        over = seen.presence is Presence.UNKNOWN and seen.view.absence is not None and seen.view.absence.over_in_s == 0
        state = JobState.RECOVERING if over and d.job.state is JobState.RUNNING else d.job.state
        follows = "its ranks have ended; it is placed again when a cluster is available" if over else "its ranks are left running"
        d.job_is(state, Reason.UNREACHABLE, f"{seen.away}; {follows}{why}")
    if seen.report is None:
        return False
    shown = STATE_OF_PHASE[seen.report.phase]
    if shown is not None and seen.report.revision is not None and seen.report.revision < d.job.turn.revision:
        d.do(ReviseGroup(group_spec(d.job, d.attempt, seen.roots), tuple(d.job.spec.secrets)))
    if seen.report.waits_for_storage:
        state = JobState.RECOVERING if seen.report.phase is GroupPhase.RECOVERING else d.job.state
        d.job_is(state, Reason.STORAGE_UNAVAILABLE, seen.report.message)
        return True
    if shown is None:
        return True
    state, reason, text = shown
    if state is JobState.STARTING and d.job.state in (JobState.RUNNING, JobState.RECOVERING):
        state, reason, text = JobState.RECOVERING, Reason.RECOVERING, "a new coordinator is connecting to its agents"
    if state is JobState.RECOVERING and seen.report.incidents:
        text = seen.report.incidents[-1].message
    d.job_is(state, reason, seen.report.message or text)
    return True


RULES: tuple[Callable[[JobDecision, ObservedGroup], bool], ...] = (
    _ended,
    _cancel,
    _suspend,
    _run_timeout,
    _gone,
    _never_started,
    _make,
    _follow,
)


def _end(d: JobDecision, seen: ObservedGroup, grace_s: float, save: bool, will_resume: bool = False) -> None:
    """Ask the group to end, and repeat that until its outcome is known or the time limit is reached."""
    if d.attempt.state is not AttemptState.ENDING:
        d.attempt_is(AttemptState.ENDING)
        seen = replace(seen, view=replace(seen.view, in_state_s=0.0))
    # If all ranks have finished, the last checkpoint is being written. A group that never answered has nothing to save.
    answered = d.attempt.report_version > 0
    # A cancel is also how users give up a silent group.
    responds = d.job.unreachable_since is None or d.now - d.job.unreachable_since < END_MARGIN_S
    saves = answered and (_suspending(d) or d.attempt.all_left or (save and responds))
    limit_s = grace_s + (FINAL_SAVE_S if saves else 0.0) + END_MARGIN_S if answered or _suspending(d) else NEVER_ANSWERED_S
    left_s = END_MARGIN_S if will_resume and _outwaits_storage(d) else limit_s - seen.view.in_state_s
    if _is_over(d, seen.view):
        if will_resume:
            record_loss_while_leaving(d, None)
        _remove(d, message="its group disappeared before it reported an outcome")
    elif left_s <= 0:
        text = f"its group did not end within {limit_s:g} s"
        d.tell(EventReason.ENDING, f"{text}; KeepStep removes it")
        _remove(d, message=text)
    else:
        d.do(EndGroup(d.job.id, d.attempt.number, grace_s, save, will_resume))
        d.look_again(d.now + left_s)


def _remove(d: JobDecision, outcome: Outcome | None = None, **facts: Any) -> None:
    if d.attempt.reason == facts.get("reason", d.attempt.reason) == Reason.PREEMPTED:  # by the server, so no report says why
        facts["message"] = "; ".join(filter(None, (OVERSTAYED, facts.get("message"))))
    d.attempt_is(AttemptState.REMOVING, outcome=outcome, **{"ended_at": d.now, **facts})
    d.do(RemoveGroup(d.job.id, d.attempt.number))


def _removing(d: JobDecision, view: GroupView, removed: bool, problem: str | None) -> None:
    job, attempt = d.job, d.attempt
    unsettled = attempt.outcome not in (Outcome.SUCCEEDED, Outcome.FAILED)
    out_of_reach = view.presence is Presence.ABSENT and view.absence is not None and view.absence.out_of_reach
    cancelled_late = job.desired is Desired.CANCEL and unsettled and not job.state.final and job.state is not JobState.CANCELLING
    if cancelled_late:
        d.job_is(JobState.CANCELLING, Reason.CANCEL_REQUESTED, "cancel requested; removing its resources")
    elif out_of_reach and not has_no_ranks_left(attempt) and not _is_over(d, view) and problem is None:
        # Everything reachable is removed. The rest ends on its own, and is removed again once it must have ended.
        _not_removed(d, "lost a node; if the node is only disconnected, its ranks end on their own within seconds")
        return
    elif removed and view.presence is Presence.ABSENT:
        d.attempt_is(AttemptState.ENDED)
        give_up_verdicts(d)
        if not job.state.final:
            _settle(d)
        return
    elif problem is not None:
        _not_removed(d, f"cannot be removed yet: {problem}; KeepStep tries again")
    d.do(RemoveGroup(job.id, attempt.number))


def _not_removed(d: JobDecision, why: str) -> None:
    """Explain the delay. The job's state stays, because ranks may still be running."""
    if not d.job.state.final:
        d.job_is(d.job.state, Reason.NOT_REMOVED, f"attempt {d.attempt.number} {why}")


def _settle(d: JobDecision) -> None:
    """Set the job's next state after its attempt was removed completely."""
    if gained(d.job, d.attempt):
        d.learn(stalled=0)
    job, attempt = d.job, d.attempt
    if attempt.outcome is Outcome.SUCCEEDED:
        d.job_is(JobState.SUCCEEDED, Reason.COMPLETED, attempt.message, ended_at=attempt.ended_at)
    elif job.state is JobState.CANCELLING and job.is_at_target:
        d.job_is(JobState.SUCCEEDED, Reason.COMPLETED, "reached the target of its study", ended_at=d.now)
    elif job.state is JobState.CANCELLING:
        d.job_is(
            JobState.CANCELLED, Reason.CANCELLED, f"cancelled; all its processes have ended{unsaved_remark(job, attempt)}", ended_at=d.now
        )
    elif attempt.outcome is Outcome.FAILED or attempt.reason == Reason.RUN_TIMEOUT:
        d.job_is(JobState.FAILED, attempt.reason, attempt.message + unsaved_remark(job, attempt), ended_at=attempt.ended_at)
    elif job.is_paused_by_verification:
        suspend(d, f"suspended, because {WHY_PAUSED}; read its warning, and run `keepstep resume {job.id}` to train on")
    elif job.desired is Desired.SUSPEND:
        suspend(d, "suspended; all its processes have ended")
    elif hold := (at_rung(job) if attempt.reason == Reason.AT_RUNG else d.hold):
        keep_held(d, hold)
    elif attempt.reason == Reason.SUSPEND_REQUESTED:
        resume(d, "resumed while it was being suspended; waiting for nodes")
    elif attempt.reason in REQUEUED:
        requeue(d)
    elif attempt.reason == Reason.TAKEN_DOWN:
        d.job_is(JobState.PENDING, Reason.RESUMED, f"waiting for nodes after `keepstep down` or a shutdown; {continues_from(job)}")
    else:
        relaunch(d)
    turn = replace(d.job.turn, claim=None, trains_since=None, stays_until=None, held_since=None, unable_to_save=None)
    d.learn(unreachable_since=None, saving=None, turn=turn)
