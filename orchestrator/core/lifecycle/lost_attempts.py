"""Records lost attempts, and decides when a job gets its next one. PURE.

Invariant: a lost attempt ends no job, except for a trial. A job that makes no progress waits
without nodes, longer each time.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from keepstep.protocol.report import Source
from keepstep.reasons import EventReason, Reason
from orchestrator.core.actions import RemoveGroup
from orchestrator.core.insights.failure_advice import REPEATED_FAILURE_REASONS
from orchestrator.core.lifecycle.decision import JobDecision
from orchestrator.core.lifecycle.reports import merge_open_incidents
from orchestrator.core.lifecycle.unsaved_work import unsaved_remark, unsaved_steps
from orchestrator.core.lifecycle.verification import mark_unverified
from orchestrator.core.model.entities import Attempt, Job
from orchestrator.core.model.states import AttemptState, DesiredJobState, JobState
from orchestrator.core.nodes.suspects import LAUNCH_CAUSES
from workers.contract.messages import (
    Failure,
    FailureClass,
    FollowUp,
    GroupReport,
    Incident,
    Outcome,
)
from workers.policy.diagnosis.incidents import with_lost_steps
from workers.policy.recovery.budget import TABLE, count_spent, trim_failures

# The coordinator ends these attempts itself.
REQUEUED = (Reason.PREEMPTED, Reason.TOO_FEW_NODES, Reason.AT_RUNG)
# Such ends do not count as lack of progress.
ON_PURPOSE = (Reason.TAKEN_DOWN, Reason.SUSPEND_REQUESTED, *REQUEUED)
MIN_RELAUNCHES = 3  # without a pause, because other nodes may work
FIRST_PAUSE_S = 5.0
LONGEST_PAUSE_S = 900.0


def lose_attempt(
    d: JobDecision, reason: Reason, message: str, at: float, *, reported: bool = False
) -> None:
    """End an attempt whose failure another placement may fix.

    ``reported``: the coordinator has already reported the incident.
    """
    # However many attempts it ends, it is one incident and costs no budget.
    is_storage = reason is Reason.STORAGE_UNAVAILABLE
    if not reported and not (is_storage and d.job.open_incidents):
        incident = _incident(d, reason, message, at)
        d.record(incidents=(incident,))
        paid = Failure(
            at=at,
            kind=incident.kind,
            cause=incident.cause,
            signature=incident.cause,
            step=d.job.best_step,
        )
        if not is_storage:
            d.learn(failures=trim_failures((*d.job.failures, paid), d.job.spec.restart))
        d.learn(open_incidents=merge_open_incidents(d.job.open_incidents, (incident,)))
    d.set_attempt_state(
        AttemptState.REMOVING,
        outcome=Outcome.LOST,
        reason=str(reason),
        message=message,
        ended_at=at,
    )
    d.learn(stalled=0 if has_made_progress(d.job, d.attempt) else d.job.stalled + 1)
    if d.job.state is not JobState.CANCELLING and d.job.desired is DesiredJobState.RUN:
        d.set_job_state(JobState.RECOVERING, Reason.GROUP_LOST, message)
    d.add_action(RemoveGroup(d.job.id, d.attempt.number))


def refund_failed_start(d: JobDecision, without_storage: frozenset[str]) -> None:
    """Take back the charge for an attempt that could not start, if one of its nodes has turned out
    to lack the storage.
    """
    if any(place.node_id in without_storage for place in d.attempt.nodes):
        kept = tuple(
            paid
            for paid in d.job.failures
            if paid.cause not in LAUNCH_CAUSES or paid.at < d.attempt.created_at
        )
        if len(kept) < len(d.job.failures):
            d.learn(failures=kept, stalled=max(0, d.job.stalled - 1))


def relaunch_delay_s(job: Job, attempt: Attempt, now: float) -> float:
    """Return the seconds between a lost attempt and the next one."""
    used, limit = count_budget_use(job, now)[FailureClass.INFRASTRUCTURE]
    has_tried_often = used > limit or attempt.reason in REPEATED_FAILURE_REASONS
    doublings = job.stalled if has_tried_often else job.stalled - MIN_RELAUNCHES - 1
    return 0.0 if doublings < 0 else min(FIRST_PAUSE_S * 2.0 ** min(doublings, 20), LONGEST_PAUSE_S)


def relaunch_job(d: JobDecision) -> None:
    """Put a job back into the queue after a lost attempt, at once or after a pause."""
    job = d.job
    attempt = d.attempt
    pause_s = relaunch_delay_s(job, attempt, d.now)
    cause = f"attempt {attempt.number}: {attempt.message}"
    if not pause_s:
        d.set_job_state(JobState.PENDING, Reason.GROUP_LOST, f"waiting to be placed again; {cause}")
    elif job.spec.trial is not None:
        text = (
            f"{attempt.message}; a trial does not wait for a repair{unsaved_remark(job, attempt)}"
        )
        d.set_job_state(JobState.FAILED, Reason.NO_PROGRESS, text, ended_at=attempt.ended_at)
    else:
        retry_at = d.now + pause_s
        when = f"{datetime.fromtimestamp(retry_at, UTC):%b %-d at %H:%M:%S} UTC"
        text = (
            f"waiting without nodes for a fault to end; {cause}. The next try is on {when}. "
            f"To try now, run `keepstep resume {job.id}`"
        )
        d.set_job_state(
            JobState.PENDING, Reason.GROUP_LOST, text, turn=replace(job.turn, retry_at=retry_at)
        )
        d.look_again(retry_at)


def await_retry(d: JobDecision) -> None:
    """End the pause after a lost attempt when it is over, or if a clock has jumped back."""
    retry_at = d.job.turn.retry_at
    if retry_at is not None and 0 < retry_at - d.now < 2 * LONGEST_PAUSE_S:
        d.look_again(retry_at)
    elif retry_at is not None:
        d.learn(turn=replace(d.job.turn, retry_at=None))
        d.look_again(d.now)


def count_budget_use(job: Job, now: float) -> dict[FailureClass, tuple[int, int]]:
    """Return (used, limit) of each restart budget."""
    restart = job.spec.restart
    step = job.pace.counted_step or job.best_step
    recent = [f for f in job.failures if f.at > now - restart.window_s]
    payers = dict.fromkeys(price.paid_by for price in TABLE.values())
    return {
        payer: (count_spent(recent, payer, restart, step), TABLE[payer].budget(restart))
        for payer in payers
    }


def has_made_progress(job: Job, attempt: Attempt) -> bool:
    """Return whether the attempt finished a new step.

    If the script reports no steps, having run counts, unless it kept failing.
    """
    if job.best_step is None:
        return attempt.started_at is not None and attempt.reason not in REPEATED_FAILURE_REASONS
    return attempt.prior_best_step is None or job.best_step > attempt.prior_best_step


def _incident(d: JobDecision, reason: Reason, message: str, at: float) -> Incident:
    behind = [
        incident.generation + 1
        for incident in d.job.open_incidents
        if incident.attempt == d.attempt.number and not incident.number
    ]  # do not overwrite these
    return Incident(
        job_id=d.job.id,
        attempt=d.attempt.number,
        generation=max([d.attempt.generation, d.attempt.first_generation, *behind]),
        at=at,
        cause=reason.name.lower(),
        kind=FailureClass.INFRASTRUCTURE,
        evidence=message,
        action=FollowUp.RELAUNCH,
        last_step=d.job.pace.counted_step or _last_step(d),
        at_least=True,
    )


def _last_step(d: JobDecision) -> int | None:
    """Ranks that still repeat steps have not reached the best one."""
    is_repeating = bool(d.job.open_incidents) or not has_made_progress(d.job, d.attempt)
    return (
        d.job.step
        if is_repeating and d.job.best_step is not None and d.job.step is not None
        else d.job.best_step
    )


def record_loss_while_leaving(d: JobDecision, report: GroupReport | None) -> None:
    """Record an incident if a lost node cost steps while the attempt ended on purpose.

    Without a ``report``, the whole group was lost. It costs no budget, and has no recovery time,
    because the job was not to train on. The snapshots stay, in case the node returns.
    """
    if report and report.unsaved and d.attempt.reason in ON_PURPOSE:  # also without a lost node
        _update_site(d, waits_since=d.now)
    gone = (
        report.nodes.gone & (report.nodes.lineup or frozenset())
        if report and report.nodes
        else frozenset()
    )
    if (report is not None and not gone) or not unsaved_steps(d.job, d.attempt):
        return
    # The full job could not restore that state.
    if report is None or report.reason != Reason.TOO_FEW_NODES:
        _update_site(d, waits_since=d.now)
    if d.job.open_incidents:
        return
    names = ", ".join(place.label for place in d.attempt.nodes if place.index in gone)
    reason, what = (Reason.NODE_LOST, f"node {names}") if gone else (Reason.GROUP_LOST, "the group")
    incident = _incident(
        d, reason, f"{what} was lost while the job saved its state to leave its nodes", d.now
    )
    # Else the next attempt may find the snapshots, or a checkpoint that was never reported.
    if report is not None:
        incident = with_lost_steps(
            incident, d.job.stored_step or 0, Source.STORAGE if d.job.stored_step else Source.NONE
        )
    incident = replace(
        incident, recovered_at=d.now, at_least=len(gone) in (0, len(d.attempt.nodes))
    )
    incident = mark_unverified(incident, "The job's events have the verification of its next start")
    d.record(incidents=(incident,))
    d.tell(EventReason.FAILURE, incident.message)
    _update_site(d, incident=incident)


def _update_site(d: JobDecision, **facts: Any) -> None:
    site = d.job.turn.site
    if site is not None:
        d.learn(turn=replace(d.job.turn, site=replace(site, **facts)))
