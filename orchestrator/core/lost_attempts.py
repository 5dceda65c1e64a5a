"""Charges lost attempts to the restart budget, and decides when to give up on a job. PURE.

Invariant: a job that makes progress continues until its restart budget is spent. A job that keeps losing attempts without progress fails.
"""

from __future__ import annotations

from keepstep.reasons import Reason
from orchestrator.core.actions import RemoveGroup
from orchestrator.core.decision import JobDecision
from orchestrator.core.model import Attempt, Job
from orchestrator.core.reports import known_open
from orchestrator.core.states import AttemptState, Desired, JobState
from workers.contract.messages import Failure, FailureClass, FollowUp, Incident, Outcome
from workers.policy.budget import TABLE

STALLED_LOSSES = 2  # attempts lost in a row without a new best step
REQUEUED = (Reason.PREEMPTED, Reason.TOO_FEW_NODES, Reason.AT_RUNG)  # the coordinator ends these attempts itself
ON_PURPOSE = (Reason.TAKEN_DOWN, Reason.SUSPEND_REQUESTED, *REQUEUED)  # such ends do not count as lack of progress
MIN_RELAUNCHES = 3  # before lack of progress may end a job


def lose(d: JobDecision, reason: Reason, message: str, at: float, *, reported: bool = False) -> None:
    """End an attempt whose failure another placement may fix. ``reported``: the coordinator has already reported the incident."""
    if not reported:
        incident = _incident(d, reason, message, at)
        d.record(incidents=(incident,))
        paid = Failure(at=at, kind=incident.kind, cause=incident.cause, signature=incident.cause, step=d.job.best_step)
        d.learn(failures=(*d.job.failures, paid))
        d.learn(open_incidents=known_open(d.job.open_incidents, (incident,)))
    d.learn(stalled=0 if gained(d.job, d.attempt) else d.job.stalled + 1)
    d.attempt_is(AttemptState.REMOVING, outcome=Outcome.LOST, reason=str(reason), message=message, ended_at=at)
    if d.job.state is not JobState.CANCELLING and d.job.desired is Desired.RUN:
        d.job_is(JobState.RECOVERING, Reason.GROUP_LOST, message)
    d.do(RemoveGroup(d.job.id, d.attempt.number))


def give_up(job: Job, attempt: Attempt, now: float) -> tuple[Reason, str] | None:
    """Return (reason, message) if the job fails after this lost attempt, or None if it gets another one."""
    restart = job.spec.restart
    spent = [f for f in job.failures if TABLE[f.kind].paid_by is FailureClass.INFRASTRUCTURE and f.at > now - restart.window_s]
    if len(spent) > restart.max_infrastructure:
        allowed = f"restart.max_infrastructure = {restart.max_infrastructure}"
        text = f"{len(spent)} infrastructure failures within {restart.window_hours:g} h, more than {allowed}"
        return Reason.BUDGET_SPENT, f"{text}; the last: {attempt.message}"
    if job.stalled >= STALLED_LOSSES and attempt.number > MIN_RELAUNCHES and attempt.reason not in ON_PURPOSE:
        step = job.pace.counted_step or job.best_step
        best = "no step was ever finished" if step is None else f"the best step is {step}"
        return Reason.NO_PROGRESS, f"{attempt.message}; {job.stalled} attempts in a row were lost without a new step, {best}"
    return None


def budgets(job: Job, now: float) -> dict[FailureClass, tuple[int, int]]:
    """Return (used, limit) of each restart budget within the window."""
    since = now - job.spec.restart.window_s
    payers = dict.fromkeys(price.paid_by for price in TABLE.values())
    used = [TABLE[f.kind].paid_by for f in job.failures if f.at > since]
    return {payer: (used.count(payer), TABLE[payer].budget(job.spec.restart)) for payer in payers}


def gained(job: Job, attempt: Attempt) -> bool:
    """Return whether the attempt finished a new step. If the script reports no steps, having run at all counts."""
    if job.best_step is None:
        return attempt.started_at is not None
    return attempt.prior_best_step is None or job.best_step > attempt.prior_best_step


def _incident(d: JobDecision, reason: Reason, message: str, at: float) -> Incident:
    behind = [
        incident.generation + 1 for incident in d.job.open_incidents if incident.attempt == d.attempt.number and not incident.number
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
        last_step=d.job.pace.counted_step or d.job.best_step,
    )
