"""Stops a job: finds the cause, ends its group, and gives it the state that follows. PURE.

``StopCause`` lists the causes. Once an attempt is ENDING, it ends. If the user resumes the job
meanwhile, the job gets a new attempt afterwards.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from keepstep.protocol.reasons import Reason
from orchestrator.accounts.model import Project
from orchestrator.jobs.model.actions import AssignGroup, JobUpdate, RemoveGroup
from orchestrator.jobs.model.entities import Attempt, GroupPresence, Job
from orchestrator.jobs.model.states import AttemptState, JobState, Stop, StopCause
from orchestrator.jobs.rules.lifecycle.decision import JobDecision, ObservedGroup
from orchestrator.jobs.rules.lifecycle.group_spec import build_group_spec
from orchestrator.jobs.rules.lifecycle.lost_attempts import record_loss_while_leaving
from orchestrator.jobs.rules.lifecycle.unsaved_work import describe_resume_point, unsaved_remark
from workers.contract.group_spec import Assignment, EndOrder, grace_period
from workers.contract.messages import Outcome
from workers.policy.final_checkpoint import SAVE_STALL_S

END_MARGIN_S = 60.0  # after the grace period, before a group that does not end is removed
NEVER_ANSWERED_S = 10.0  # time to end for a group that never answered, which has no ranks yet


def find_cost_stop(job: Job, projects: Mapping[str, Project], now: float) -> Stop | None:
    """Return the stop for a cost limit that the job or its project has reached, if any."""
    if job.cost_limit is not None and job.cost_limit.reached:
        return Stop(StopCause.JOB_COST_LIMIT, amount=job.cost_limit.amount)
    project = projects.get(job.project)
    if project and project.cost_limit is not None and project.cost_limit.in_month(now).reached:
        return Stop(StopCause.PROJECT_COST_LIMIT, amount=project.cost_limit.amount)
    return None


def run_deadline(job: Job) -> float | None:
    """Return when the job reaches ``timeouts.run_hours``, in Unix seconds.

    Suspended time does not count. None: no limit applies now.
    """
    run_s = job.spec.timeouts.run_s
    if run_s is None or job.started_at is None or job.suspended_at is not None:
        return None
    return job.started_at + job.suspended_s + run_s


def measure_run_s(job: Job, now: float) -> float:
    """Return the seconds that count toward ``timeouts.run_hours`` so far."""
    if job.started_at is None:
        return 0.0
    return (job.suspended_at or now) - job.started_at - job.suspended_s


def job_grace_s(job: Job, attempt: Attempt | None) -> float:
    """Return the seconds between SIGTERM and SIGKILL, from a cancel request or else the spec."""
    if job.stop is not None and job.stop.grace_s is not None:
        return job.stop.grace_s
    return grace_period(job.spec.timeouts.grace_s, attempt.ranks if attempt else ())


def describe_stop(job: Job, stop: Stop, *details: str) -> str:
    """Return the message of a stopped job: why, the ``details`` that are not empty, what to do."""
    why = stop.rule.why.format(job=job, stop=stop)
    remedy = stop.rule.remedy.format(job=job, stop=stop)
    return "; ".join(filter(None, (why, *details, remedy)))


def get_attempt_stop(decision: JobDecision) -> Stop | None:
    """Return why the live attempt must end. That outlasts a resume of the job."""
    if decision.job.stop is None and decision.attempt.state is AttemptState.ENDING:
        return Stop(StopCause.SUSPEND)
    return decision.job.stop


def enforce_limits(decision: JobDecision) -> None:
    """Stop a job with a live attempt at its time limit, or if the cluster imposes a stop."""
    job = decision.job
    if get_attempt_stop(decision) is not None:
        return
    # A job may store its results after its time limit, but a wait for storage can take forever.
    is_finishing = (
        decision.attempt.have_all_ranks_succeeded and job.reason != Reason.STORAGE_UNAVAILABLE
    )
    deadline = None if is_finishing else run_deadline(job)
    if deadline is not None and decision.now >= deadline:
        decision.stop_job(Stop(StopCause.RUN_TIMEOUT))
    elif decision.imposed is not None:
        decision.stop_job(decision.imposed)
    elif deadline is not None:
        decision.decide_again_at(deadline)


def end_attempt(decision: JobDecision, group: ObservedGroup) -> bool:
    """End the group of an attempt that must stop. Return whether it must."""
    stop = get_attempt_stop(decision)
    if stop is None:
        return False
    _show_ending(decision, group, stop)
    if decision.attempt.state is AttemptState.PLANNED and group.presence is GroupPresence.ABSENT:
        begin_removal(decision, reason=str(stop.rule.ending_reason), message="it had not started")
    else:
        _end_group(decision, group, stop)
    return True


def _show_ending(decision: JobDecision, group: ObservedGroup, stop: Stop) -> None:
    job = decision.job
    state = JobState.CANCELLING if stop.cause is StopCause.CANCEL else job.state
    why = stop.rule.why.format(job=job, stop=stop)
    if job.stop is None:
        why = "resume requested, which takes effect once it is suspended"
    will_continue = not stop.rule.state.final
    if will_continue and group.report is not None and group.report.waits_for_storage:
        decision.set_job_state(state, Reason.STORAGE_UNAVAILABLE, f"{why}; {group.report.message}")
    # A wait for the storage stays the reason until the end, because it lifts the deadline.
    elif not will_continue or job.reason != Reason.STORAGE_UNAVAILABLE:
        work = "saving its state and ending its ranks" if stop.saves else "ending its ranks"
        text = "; ".join(filter(None, (why, work, group.unreachable_text)))
        decision.set_job_state(state, stop.rule.ending_reason, text)


def _end_group(decision: JobDecision, group: ObservedGroup, stop: Stop) -> None:
    """Ask the group to end, in each pass until its outcome is known or the time is up."""
    waited_s = group.view.in_state_s
    if decision.attempt.state is not AttemptState.ENDING:
        decision.set_attempt_state(AttemptState.ENDING)
        waited_s = 0.0
    grace_s = job_grace_s(decision.job, decision.attempt)
    limit_s = _time_to_end_s(decision, stop, grace_s)
    # A shutdown cannot wait for the storage.
    will_resume = not stop.rule.state.final and stop.cause is not StopCause.TAKEDOWN
    left_s = END_MARGIN_S if _may_wait_for_storage(decision, stop) else limit_s - waited_s
    reason = str(stop.rule.ending_reason)
    if decision.have_ranks_expired(group.view):
        if will_resume:
            record_loss_while_leaving(decision, report=None)
        text = "its processes disappeared before they had finished"
        begin_removal(decision, reason=reason, message=text)
    elif left_s <= 0:
        text = f"its processes did not end within {limit_s:g} s"
        decision.add_event(Reason.STOPPING, f"{text}; KeepStep kills them")
        begin_removal(decision, reason=reason, message=text)
    else:
        spec = build_group_spec(decision.job, decision.attempt, group.layout)
        order = EndOrder(grace_s, stop.saves, will_resume)
        decision.add_action(AssignGroup(spec, Assignment(end=order)))
        decision.decide_again_at(decision.now + left_s)


def _time_to_end_s(decision: JobDecision, stop: Stop, grace_s: float) -> float:
    """Return how long the group may take to end before it is removed.

    Beyond the grace period and a margin, it gets ``SAVE_STALL_S`` if it is expected to save.
    The time starts again whenever that save makes progress: see ``GroupView.in_state_s``.
    """
    will_continue = not stop.rule.state.final
    has_answered = decision.attempt.report_version > 0
    if not has_answered:  # so it has nothing to save
        return grace_s + END_MARGIN_S if will_continue else NEVER_ANSWERED_S
    # Users cancel a job to give up on a group that no longer responds.
    saves = stop.saves and _has_responded(decision, within_s=END_MARGIN_S)
    if will_continue or saves or decision.attempt.have_all_ranks_succeeded:
        return grace_s + SAVE_STALL_S + END_MARGIN_S
    return grace_s + END_MARGIN_S


def _may_wait_for_storage(decision: JobDecision, stop: Stop) -> bool:
    """Return whether the group may keep its nodes until its storage is back.

    Only the job's owner pays for such a wait, and only within its limits of cost and time.
    """
    job = decision.job
    deadline = run_deadline(job)
    return (
        stop.cause in (StopCause.SUSPEND, StopCause.RESUME_DIFFERS)
        and job.suspended_by is None
        and job.reason == Reason.STORAGE_UNAVAILABLE
        and _has_responded(decision, within_s=SAVE_STALL_S)
        and decision.imposed is None
        and (deadline is None or decision.now < deadline)
    )


def _has_responded(decision: JobDecision, within_s: float) -> bool:
    silent_since = decision.job.unreachable_since
    return silent_since is None or decision.now - silent_since < within_s


def begin_removal(decision: JobDecision, outcome: Outcome | None = None, **facts: Any) -> None:
    """Mark the attempt as REMOVING, and remove its group. ``facts``: more of its fields."""
    facts.setdefault("ended_at", decision.now)
    decision.set_attempt_state(AttemptState.REMOVING, outcome=outcome, **facts)
    decision.add_action(RemoveGroup(decision.job.id, decision.attempt.number))


def complete_stop(decision: JobDecision, stop: Stop) -> None:
    """Give a job without a group the state that its ``stop`` leads to."""
    job = decision.job
    rule = stop.rule
    if rule.state.final:
        loss = unsaved_remark(job, decision.attempt) if job.attempt else ""
        text = describe_stop(job, stop) + loss
        decision.set_job_state(
            rule.state, rule.reason, text, stop=stop, ended_at=decision.now, suspended_at=None
        )
        return
    text = describe_stop(job, stop, *_describe_saved_state(decision, stop))
    request_next_start(decision)
    if job.state is not JobState.SUSPENDED:
        close_suspension(decision)  # the wait after a preemption
        decision.update_job(
            suspended_at=decision.now, scheduling=replace(job.scheduling, claim=None)
        )
    lasting_stop = stop if rule.state is JobState.SUSPENDED else None
    decision.set_job_state(rule.state, rule.reason, text, stop=lasting_stop)


def request_next_start(decision: JobDecision) -> None:
    """Let a job that runs in place start after a stop, even if its restarts are spent."""
    job = decision.job
    if job.spec.in_place:
        protection = replace(job.protection, requested_generation=job.generation + 1)
        decision.update_job(protection=protection)


def _describe_saved_state(decision: JobDecision, stop: Stop) -> tuple[str, ...]:
    """Return what went wrong while the job stopped, and from where it continues."""
    if not decision.job.attempt:
        return ()
    was_stopped = decision.attempt.reason == stop.rule.ending_reason
    return decision.attempt.message if was_stopped else "", describe_resume_point(decision.job)


def close_suspension(decision: JobDecision) -> None:
    """End the job's current suspension, if any, and add its length to ``suspended_s``.

    That time does not count toward ``timeouts.run_hours``. Time before the job first ran never
    does.
    """
    paused_s = 0.0
    if decision.job.suspended_at is not None and decision.job.started_at is not None:
        paused_s = max(0.0, decision.now - decision.job.suspended_at)
    decision.update_job(suspended_at=None, suspended_s=decision.job.suspended_s + paused_s)


def begin_takedown(job: Job, attempt: Attempt, now: float) -> JobUpdate | None:
    """Make a running attempt save its state and end. Return None if it is stopping already."""
    if job.stop is not None or attempt.state not in (AttemptState.PLANNED, AttemptState.ACTIVE):
        return None
    decision = JobDecision(job, attempt, now)
    decision.stop_job(Stop(StopCause.TAKEDOWN))
    return decision.build_update()


def record_takedown(job: Job, attempt: Attempt | None, now: float) -> JobUpdate | None:
    """Record that `keepstep down` ended the job's group, which costs no restart budget.

    Return None if the attempt has ended, or ends for another reason.
    """
    if attempt is None or attempt.state is AttemptState.ENDED:
        return None
    decision = JobDecision(job, attempt, now)
    stop = get_attempt_stop(decision) or Stop(StopCause.TAKEDOWN)
    has_other_end = attempt.state is AttemptState.REMOVING and attempt.reason != Reason.TAKEN_DOWN
    if stop.cause is not StopCause.TAKEDOWN or has_other_end:
        return None
    # An attempt that had reported its end would be REMOVING by now, so this one was cut off.
    if attempt.state is not AttemptState.REMOVING:
        decision.set_attempt_state(
            AttemptState.REMOVING,
            outcome=Outcome.LOST,
            reason=str(Reason.TAKEN_DOWN),
            message="its newest state was not saved",
            ended_at=now,
        )
    text = describe_stop(job, stop, *_describe_saved_state(decision, stop))
    decision.set_job_state(JobState.RECOVERING, Reason.TAKEN_DOWN, text, stop=stop, saving=None)
    return decision.build_update()
