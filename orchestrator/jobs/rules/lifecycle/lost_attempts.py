"""Records lost attempts, and decides when a job gets its next one. PURE.

Invariant: a lost attempt ends no job, except for a trial. A job that makes no progress waits
without nodes, longer each time.

An incident stays in ``job.open_incidents`` until the job trains again. ``job.failures`` are charged
to the restart budgets, and ``job.stalled`` counts the attempts lost in a row without progress.

A job from a backup may have had more attempts since. Its folder in storage then refuses all earlier
ones, so the next attempt needs a higher number.
"""

from dataclasses import replace
from datetime import UTC, datetime

from keepstep.protocol.reasons import EventReason, Reason
from keepstep.protocol.report import Source
from orchestrator.jobs.model.actions import JobUpdate, RemoveGroup
from orchestrator.jobs.model.entities import Attempt, Job
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.rules.lifecycle.decision import JobDecision
from orchestrator.jobs.rules.lifecycle.reports import (
    give_up_verdicts,
    mark_unverified,
    merge_open_incidents,
)
from orchestrator.jobs.rules.lifecycle.unsaved_work import unsaved_remark, unsaved_steps
from orchestrator.nodes.rules.suspects import LAUNCH_CAUSES
from workers.contract.messages import (
    Failure,
    FailureClass,
    FollowUp,
    GroupReport,
    Incident,
    Outcome,
)
from workers.policy.diagnosis.incidents import with_lost_steps
from workers.policy.model.causes import FailureCause
from workers.policy.recovery.budget import BUDGET_BY_CLASS, count_spent, trim_failures

CAUSE_OF_LOSS = {
    Reason.CANNOT_START: FailureCause.CANNOT_START,
    Reason.UNIX_USER_REFUSED: FailureCause.CANNOT_START,
    Reason.STORAGE_UNAVAILABLE: FailureCause.STORAGE_UNAVAILABLE,
    Reason.INTERNAL_ERROR: FailureCause.INTERNAL_ERROR,
}
MIN_RELAUNCHES = 3  # without a pause, because other nodes may work
FIRST_PAUSE_S = 5.0
LONGEST_PAUSE_S = 900.0


def lose_attempt(
    decision: JobDecision, reason: Reason, message: str, at: float, *, reported: bool = False
) -> None:
    """End an attempt whose failure another placement may fix.

    Record the incident and charge the restart budget, then remove the group. ``reported``: the
    coordinator has reported the incident, so it is recorded and charged already.
    """
    # An outage is one incident and costs no budget, however many attempts it ends.
    is_outage = reason in (Reason.STORAGE_UNAVAILABLE, Reason.UNIX_USER_REFUSED)
    continues_outage = is_outage and decision.job.open_incidents
    if not reported and not continues_outage:
        incident = _build_incident(decision, reason, message, at)
        decision.record(incidents=(incident,))
        decision.add_event(EventReason.FAILURE, incident.message)
        failure = Failure(
            at=at,
            kind=incident.kind,
            cause=incident.cause,
            signature=incident.cause,
            step=decision.job.best_step,
        )
        if not is_outage:
            decision.update_job(
                failures=trim_failures((*decision.job.failures, failure), decision.job.spec.restart)
            )
        decision.update_job(
            open_incidents=merge_open_incidents(decision.job.open_incidents, (incident,))
        )
    decision.set_attempt_state(
        AttemptState.REMOVING,
        outcome=Outcome.LOST,
        reason=str(reason),
        message=message,
        ended_at=at,
    )
    job = decision.job
    decision.update_job(stalled=0 if has_made_progress(job, decision.attempt) else job.stalled + 1)
    if job.stop is None:  # otherwise it will not recover, and keeps its state
        decision.set_job_state(JobState.RECOVERING, Reason.RECOVERING, message)
    decision.add_action(RemoveGroup(decision.job.id, decision.attempt.number))


def refund_failed_start(decision: JobDecision, without_storage: frozenset[str]) -> None:
    """Take back the charge for a failed start, if a node has turned out to lack the storage.

    The failure was then not the job's fault. ``without_storage``: the ids of the nodes that do not
    share the server's storage.
    """
    if any(place.node_id in without_storage for place in decision.attempt.nodes):
        # Drop only the launch failures of this attempt.
        charged_failures = tuple(
            failure
            for failure in decision.job.failures
            if failure.cause not in LAUNCH_CAUSES or failure.at < decision.attempt.created_at
        )
        if len(charged_failures) < len(decision.job.failures):
            decision.update_job(failures=charged_failures, stalled=max(0, decision.job.stalled - 1))


def relaunch_delay_s(job: Job, attempt: Attempt, now: float) -> float:
    """Return the seconds between a lost attempt and the next one.

    The pause doubles with each attempt in a row that made no progress. The first
    ``MIN_RELAUNCHES`` need none, unless the budget is spent or the ranks have kept failing.
    """
    used, limit = count_budget_use(job, now)[FailureClass.INFRASTRUCTURE]
    has_tried_often = used > limit or attempt.reason == Reason.BUDGET_SPENT
    doublings = job.stalled if has_tried_often else job.stalled - MIN_RELAUNCHES - 1
    if doublings < 0:
        return 0.0
    pause_s = FIRST_PAUSE_S * 2.0 ** min(doublings, 20)  # a huge exponent would overflow
    return min(pause_s, LONGEST_PAUSE_S)


def relaunch_job(decision: JobDecision) -> None:
    """Put a job back into the queue after a lost attempt, at once or after a pause."""
    job = decision.job
    attempt = decision.attempt
    pause_s = relaunch_delay_s(job, attempt, decision.now)
    needs_admin = attempt.reason == Reason.UNIX_USER_REFUSED
    reason = Reason.NEEDS_ACTION if needs_admin else Reason.RECOVERING
    if not pause_s:
        decision.set_job_state(JobState.PENDING, reason, f"waiting for nodes: {attempt.message}")
    elif job.spec.trial is not None and not needs_admin:
        text = (
            f"{attempt.message}; a trial does not wait for a repair{unsaved_remark(job, attempt)}"
        )
        decision.set_job_state(
            JobState.FAILED, Reason.BUDGET_SPENT, text, ended_at=attempt.ended_at
        )
    else:
        retry_at = decision.now + pause_s
        when = f"{datetime.fromtimestamp(retry_at, UTC):%b %-d at %H:%M:%S} UTC"
        text = (
            f"waiting without nodes for a fault to end: {attempt.message}. "
            f"The next try is on {when}. To try now, run `keepstep resume {job.id}`"
        )
        decision.set_job_state(
            JobState.PENDING,
            reason,
            text,
            scheduling=replace(job.scheduling, retry_at=retry_at),
        )
        decision.add_event(reason, text)
        decision.decide_again_at(retry_at)


def await_retry(decision: JobDecision) -> None:
    """End the pause after a lost attempt when it is over, or if a clock has jumped back."""
    retry_at = decision.job.scheduling.retry_at
    if retry_at is None:
        return
    # No pause is that long, so a longer time means that a clock has jumped.
    if 0 < retry_at - decision.now < 2 * LONGEST_PAUSE_S:
        decision.decide_again_at(retry_at)
    else:
        decision.update_job(scheduling=replace(decision.job.scheduling, retry_at=None))
        # The job is back in the queue, so let the next pass schedule it at once.
        decision.decide_again_at(decision.now)


def count_budget_use(job: Job, now: float) -> dict[FailureClass, tuple[int, int]]:
    """Return (used, limit) of each restart budget."""
    restart = job.spec.restart
    # Progress refills a budget, so we need the job's step. ``counted_step`` is the number of
    # optimizer updates, for a script that reports no steps.
    step = job.pace.counted_step or job.best_step
    recent = [failure for failure in job.failures if failure.at > now - restart.window_s]
    # Several classes of failures can share one budget. The payer is the class that owns it.
    payers = dict.fromkeys(price.paid_by for price in BUDGET_BY_CLASS.values())
    return {
        payer: (count_spent(recent, payer, restart, step), BUDGET_BY_CLASS[payer].budget(restart))
        for payer in payers
    }


def has_made_progress(job: Job, attempt: Attempt) -> bool:
    """Return whether the attempt finished a new step.

    If the script reports no steps, having run counts, unless it kept failing.
    """
    if job.best_step is None:
        return attempt.started_at is not None and attempt.reason != Reason.BUDGET_SPENT
    return attempt.prior_best_step is None or job.best_step > attempt.prior_best_step


def _build_incident(decision: JobDecision, reason: Reason, message: str, at: float) -> Incident:
    """Return the incident for a loss of the whole attempt that no coordinator has reported."""
    # Incidents are stored by attempt, generation and number. The new one must not overwrite an open
    # one, so it gets a later generation.
    next_generations = [
        incident.generation + 1
        for incident in decision.job.open_incidents
        if incident.attempt == decision.attempt.number
    ]
    return Incident(
        job_id=decision.job.id,
        attempt=decision.attempt.number,
        generation=max(
            [decision.attempt.generation, decision.attempt.first_generation, *next_generations]
        ),
        at=at,
        cause=CAUSE_OF_LOSS.get(reason, FailureCause.NODE_LOST).value,
        kind=FailureClass.INFRASTRUCTURE,
        evidence=message,
        action=FollowUp.RELAUNCH,
        last_step=_find_last_step(decision),
        # No agent saw the ranks end, so they may have got further.
        at_least=True,
    )


def _find_last_step(decision: JobDecision) -> int | None:
    """Return the step at which the lost ranks stood.

    That is the job's best step, unless they were still repeating earlier steps.
    """
    job = decision.job
    if job.pace.counted_step is not None:
        return job.pace.counted_step
    is_repeating = bool(job.open_incidents) or not has_made_progress(job, decision.attempt)
    if is_repeating and job.best_step is not None and job.step is not None:
        return job.step
    return job.best_step


def record_loss_while_leaving(decision: JobDecision, report: GroupReport | None) -> None:
    """Record an incident if a lost node cost steps while the attempt ended on purpose.

    An attempt ends on purpose for a suspend or a preemption, and first saves its state. Without a
    ``report``, the whole group was lost. The incident costs no budget. It is closed at once,
    without a recovery time, because the job was not to train on.
    """
    # Only lost nodes that trained count. ``lineup`` has the indexes of the training nodes.
    lost_indexes: frozenset[int] = frozenset()
    if report and report.nodes:
        lost_indexes = report.nodes.gone & report.nodes.lineup
    has_lost_nodes = report is None or bool(lost_indexes)
    if not has_lost_nodes or not unsaved_steps(decision.job, decision.attempt):
        return
    if decision.job.open_incidents:  # that incident will count the lost steps
        return
    places = decision.attempt.nodes
    names = ", ".join(place.label for place in places if place.index in lost_indexes)
    what = f"node {names}" if lost_indexes else "KeepStep's process that leads the job"
    text = f"{what} was lost while the job saved its state to leave its nodes"
    incident = _build_incident(decision, Reason.NODE_LOST, text, decision.now)
    # Count the steps since the newest checkpoint as lost. Without a report, leave that open,
    # because the next attempt may find an unreported checkpoint.
    if report is not None:
        source = Source.STORAGE if decision.job.stored_step else Source.NONE
        incident = with_lost_steps(incident, decision.job.stored_step or 0, source)
    # If no agent is left that saw the ranks end, the figures are only lower bounds.
    are_all_lost = not lost_indexes or len(lost_indexes) == len(places)
    incident = replace(incident, recovered_at=decision.now, at_least=are_all_lost)
    incident = mark_unverified(incident, "The job did not train on at once")
    decision.record(incidents=(incident,))
    decision.add_event(EventReason.FAILURE, incident.message)
    decision.update_job(scheduling=replace(decision.job.scheduling, loss_while_leaving=incident))


FORGOTTEN = "the database was restored from a backup that is older than the job's last run"


def catch_up_job(
    job: Job, attempt: Attempt | None, number: int, generation: int, now: float
) -> JobUpdate | None:
    """Return the next update that brings a job from a backup closer to what its folder shows.

    ``number`` and ``generation`` are those of the newest attempt that storage knows. Catching up
    takes up to two calls. The first ends ``attempt`` if the backup shows it as live. The second
    adds the attempt ``number`` as a lost one, and queues the job unless it is suspended or being
    cancelled. Returns None if the job is not behind. This costs no restart budget.
    """
    if number <= job.attempt:
        return None
    decision = JobDecision(job, attempt, now)
    if attempt is not None and attempt.state is not AttemptState.ENDED:
        # An attempt may reach ENDED only through REMOVING.
        decision.set_attempt_state(AttemptState.REMOVING)
        decision.set_attempt_state(
            AttemptState.ENDED,
            outcome=attempt.outcome or Outcome.LOST,
            message=attempt.message or FORGOTTEN,
            ended_at=now,
        )
        # The ended attempt can no longer verify its resumes, so mark them as unverified.
        give_up_verdicts(decision)
        return decision.build_update()
    resources = job.spec.resources
    newest = Attempt(
        job_id=job.id,
        number=number,
        state=AttemptState.ENDED,
        nodes=(),
        cpus_per_node=resources.cpus_per_node,
        gpus_per_node=resources.gpus_per_node,
        memory_gb=resources.memory_gb,
        created_at=now,
        generation=generation,
        outcome=Outcome.LOST,
        message=FORGOTTEN,
        ended_at=now,
    )
    decision.new_attempt(newest)
    decision.update_job(
        attempt=number,
        generation=max(job.generation, generation),
        unreachable_since=None,
        saving=None,
    )
    if job.state not in (JobState.SUSPENDED, JobState.CANCELLING):
        decision.set_job_state(
            JobState.PENDING,
            Reason.QUEUED,
            "waiting for nodes after `keepstep db restore`; "
            "it continues from its newest checkpoint",
        )
    return decision.build_update()
