"""Decides about jobs without a group: they wait for parents or nodes, stay suspended, or end. PURE.

Invariants
- Suspended and preempted time does not count toward ``timeouts.run_hours``.
- Only the stored final state of a parent counts. A restart or a suspension is not an end.

A parent is a job that another one names in ``after``. ``job.awaits`` has the ids of the parents
that have not ended yet.
"""

from collections.abc import Mapping
from dataclasses import replace

from keepstep.protocol.reasons import Reason
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Attempt, AwaitedJob, Job, JobEvent
from orchestrator.jobs.model.states import (
    COST_LIMITS,
    FINAL,
    AttemptState,
    JobState,
    Stop,
    StopCause,
)
from orchestrator.jobs.rules.lifecycle.decision import JobDecision
from orchestrator.jobs.rules.lifecycle.group_spec import StorageLayout, plan_group_creation
from orchestrator.jobs.rules.lifecycle.lost_attempts import await_retry
from orchestrator.jobs.rules.lifecycle.stopping import close_suspension, complete_stop, run_deadline
from orchestrator.jobs.rules.lifecycle.unsaved_work import describe_resume_point
from orchestrator.scheduling.model import JobPlacement, WaitExplanation

ACCEPTED_END_STATES = {
    "succeeded": {JobState.SUCCEEDED},
    "failed": {JobState.FAILED},
    "ended": FINAL,
}
NAMED = 3  # parents that a message names


def decide_chained_job(job: Job, parents: Mapping[str, AwaitedJob], now: float) -> JobUpdate:
    """Keep a job waiting for the jobs in its ``after``, release it into the queue, or cancel it.

    ``parents``: those jobs by id, without deleted ones.
    """
    awaited = [condition for condition in job.spec.after if condition.job in job.awaits]
    for condition in awaited:
        parent = parents.get(condition.job)
        if parent is None:
            fate = f"{condition.job} was deleted"
        elif parent.state.final and parent.state not in ACCEPTED_END_STATES[condition.state]:
            fate = f"{parent.name} ({condition.job}) ended as {parent.state}"
        else:
            continue
        # This condition can never be met.
        text = (
            f"it was to start after a job has {condition.state}, but {fate}. "
            "Submit it again after another job"
        )
        cancelled = replace(
            job, state=JobState.CANCELLED, reason=Reason.CANCELLED, message=text, ended_at=now
        )
        return _build_update(job, cancelled, now)
    unmet = [condition for condition in awaited if not parents[condition.job].state.final]
    awaits = tuple(condition.job for condition in unmet)
    if not unmet:
        text = "the jobs in `after` have ended; waiting for the scheduler"
        # The job has waited for its parents since its submit, except while it was suspended.
        waits = replace(job.waits, awaited_s=max(0.0, now - job.created_at - job.waits.suspended_s))
        # ``resumed_at`` makes its wait for nodes count from now.
        released = replace(
            job,
            awaits=awaits,
            reason=Reason.QUEUED,
            message=text,
            resumed_at=now,
            waits=waits,
        )
        return _build_update(job, released, now)
    names = ", ".join(
        f"{parents[condition.job].name} ({condition.job}) has {condition.state}"
        for condition in unmet[:NAMED]
    )
    more = f", and for {len(unmet) - NAMED} more" if len(unmet) > NAMED else ""
    text = f"waits until {names}{more}"
    waiting = replace(job, awaits=awaits, reason=Reason.WAITING_FOR_JOB, message=text)
    return _build_update(job, waiting, now)


def _build_update(before: Job, job: Job, now: float) -> JobUpdate:
    """Return the update from ``before`` to ``job``. A new reason or dependency gets an event."""
    is_news = (job.reason, job.awaits) != (before.reason, before.awaits)
    events = (JobEvent(job.id, now, str(job.reason), job.message),) if is_news else ()
    return JobUpdate(
        replace(job, reason=str(job.reason)), attempt=None, events=events, changed=job != before
    )


def decide_without_group(decision: JobDecision) -> None:
    """Apply the job's stop and its limits.

    If the job keeps waiting, ``place_job`` or ``keep_waiting`` decides next.
    """
    job = decision.job
    if job.state.final:
        return
    # A cost limit stops a job only while it is reached.
    stop = decision.imposed if job.stop is None or job.stop.cause in COST_LIMITS else job.stop
    deadline = run_deadline(job)
    if stop is not None:
        if stop != job.stop or (job.state, job.reason) != (JobState.SUSPENDED, stop.rule.reason):
            complete_stop(decision, stop)
    elif job.state is JobState.SUSPENDED:
        resume_job(decision, "resumed; waiting for nodes")
    elif deadline is not None and decision.now >= deadline:
        complete_stop(decision, Stop(StopCause.RUN_TIMEOUT))
    else:
        await_retry(decision)


def place_job(
    job: Job, attempt: Attempt | None, placement: JobPlacement, now: float, layout: StorageLayout
) -> JobUpdate:
    """Start a new attempt of a waiting job on the chosen nodes."""
    decision = JobDecision(job, attempt, now)
    resources = job.spec.resources
    new_attempt = Attempt(
        job_id=job.id,
        number=job.attempt + 1,
        state=AttemptState.PLANNED,
        nodes=placement.nodes,
        cpus_per_node=resources.cpus_per_node,
        gpus_per_node=resources.gpus_per_node,
        memory_gb=resources.memory_gb,
        created_at=now,
        first_generation=job.generation + 1,
        generation=job.generation,
        prior_best_step=job.best_step,
    )
    decision.new_attempt(new_attempt)
    # The wait after a preemption counts as suspended time, and ends here.
    close_suspension(decision)
    decision.update_job(scheduling=replace(job.scheduling, claim=None))
    names = ", ".join(node.label for node in placement.nodes)
    origin = f", from the checkpoint of step {job.stored_step}" if job.stored_step else ""
    decision.set_job_state(
        JobState.STARTING,
        Reason.STARTING,
        f"starting on {names}{origin}",
        attempt=new_attempt.number,
    )
    decision.add_action(plan_group_creation(decision.job, new_attempt, layout))
    return decision.build_update()


def keep_waiting(
    job: Job, attempt: Attempt | None, waiting: WaitExplanation, now: float
) -> JobUpdate:
    """Keep the job in the queue and record why it waits."""
    deadline = run_deadline(job)
    # For most jobs of a long queue, neither the explanation nor the timer has changed.
    if waiting == saved_explanation(job) and deadline == job.look_again_at:
        return JobUpdate(job, attempt, changed=False)
    decision = JobDecision(job, attempt, now)
    decision.set_job_state(JobState.PENDING, waiting.reason, waiting.message)
    decision.update_job(scheduling=replace(job.scheduling, claim=waiting.claim))
    if deadline is not None:
        decision.decide_again_at(deadline)
    return decision.build_update()


def saved_explanation(job: Job) -> tuple[object, ...]:
    """Return why the job waits, as a tuple that equals an unchanged ``WaitExplanation``."""
    return job.reason, job.message, job.scheduling.claim


def wait_for_stray_group(job: Job, attempt: Attempt | None, problem: str, now: float) -> JobUpdate:
    """Keep the job waiting until a stray group of it is removed."""
    decision = JobDecision(job, attempt, now)
    text = (
        f"its earlier processes could not be ended yet: {problem}; "
        "the job waits, and KeepStep tries again"
    )
    decision.set_job_state(job.state, Reason.NEEDS_ACTION, text)
    return decision.build_update()


def requeue_job(decision: JobDecision) -> None:
    """Put a job back into the queue whose attempt ended through no fault of its own.

    Either it had fewer nodes than its script turned out to need, or it was preempted. The job keeps
    its age in the queue. ``suspended_at`` stops the clock of its run limit.
    """
    if decision.attempt.reason == Reason.WAITING_FOR_NODES:
        # Tell the scheduler never to start this job on fewer than all of its nodes.
        decision.update_job(scheduling=replace(decision.job.scheduling, elastic=False))
        reason = Reason.QUEUED
        text = f"{decision.attempt.message}. It starts again when all nodes are free"
    else:
        reason = Reason.PREEMPTED
        text = (
            f"preempted, because {decision.attempt.message}; {describe_resume_point(decision.job)}"
        )
    decision.set_job_state(
        JobState.PENDING,
        reason,
        text,
        suspended_at=min(decision.now, decision.attempt.ended_at or decision.now),
    )


def resume_job(decision: JobDecision, text: str) -> None:
    close_suspension(decision)
    decision.set_job_state(
        JobState.PENDING, Reason.QUEUED, text, stop=None, resumed_at=decision.now
    )


def is_waiting_for_nodes(job: Job) -> bool:
    """Return whether the job waits for nodes, and for nothing else.

    A pending job may instead wait for other jobs to end (``awaits``), or pause after it has lost
    several attempts (``scheduling.retry_at``).
    """
    return (
        job.state is JobState.PENDING
        and job.stop is None
        and not job.awaits
        and job.scheduling.retry_at is None
    )


def waiting_since(job: Job, attempt: Attempt | None) -> float:
    """Return when a PENDING job began to wait for nodes (Unix seconds)."""
    ended_at = attempt.ended_at if attempt is not None else None
    return max(job.created_at, ended_at or 0.0, job.resumed_at or 0.0)
