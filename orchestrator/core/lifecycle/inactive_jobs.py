"""Decides about jobs without a group: they wait for nodes, stay suspended, or end. PURE.

Invariants: the user's request comes first; suspended and preempted time does not count toward
``timeouts.run_hours``.

A group is the coordinator and agents of an attempt. ``job.desired`` is the user's last request. A
hold is a reason to keep a job suspended although its user wants it to run, such as a cost limit.
``job.turn`` is the job's state in the scheduler, and its ``claim`` is the capacity that other jobs
are vacating for it.
``job.stored_step`` is the
step of its newest checkpoint, and ``job.best_step`` the highest that it has finished.
"""

from __future__ import annotations

from dataclasses import replace

from keepstep.protocol.reasons import Reason
from orchestrator.core.actions import JobUpdate
from orchestrator.core.lifecycle.decision import JobDecision
from orchestrator.core.lifecycle.group_spec import StorageLayout, plan_group_creation
from orchestrator.core.lifecycle.lost_attempts import await_retry
from orchestrator.core.lifecycle.unsaved_work import unsaved_remark
from orchestrator.core.model.entities import Attempt, Job
from orchestrator.core.model.holds import JobHold
from orchestrator.core.model.states import AttemptState, DesiredJobState, JobState
from orchestrator.core.scheduling.outcomes import JobPlacement, WaitExplanation


def decide_without_group(decision: JobDecision) -> None:
    """Apply the user's request and the run limit.

    If the job keeps waiting, ``place_job`` or ``keep_waiting`` decides next.
    """
    job = decision.job
    deadline = run_deadline(job)
    is_suspended = job.state is JobState.SUSPENDED
    if job.state.final:
        return
    if job.desired is DesiredJobState.CANCEL:
        when = "while it was suspended" if is_suspended else "while it waited"
        decision.set_job_state(
            JobState.CANCELLED,
            Reason.CANCELLED,
            f"cancelled {when}{_describe_loss(decision)}",
            ended_at=decision.now,
            suspended_at=None,
        )
    elif job.desired is DesiredJobState.SUSPEND:
        if not is_suspended:
            suspend_job(decision, "suspended while it waited")
        elif job.reason not in (Reason.SUSPENDED, Reason.NEEDS_ACTION):
            # It was held, and the end of that hold will not resume it now.
            decision.set_job_state(
                JobState.SUSPENDED, Reason.SUSPENDED, "suspended until you resume it"
            )
    elif decision.hold is not None:
        keep_held(decision, decision.hold)
    elif is_suspended:
        resume_job(decision, "resumed; waiting for nodes")
    elif deadline is not None and decision.now >= deadline:
        decision.set_job_state(
            JobState.FAILED,
            Reason.RUN_TIMEOUT,
            run_timeout_text(job) + _describe_loss(decision),
            ended_at=decision.now,
        )
    else:
        # The job keeps waiting. If it pauses after lost attempts, end that pause when it is over.
        await_retry(decision)


def _describe_loss(decision: JobDecision) -> str:
    """Return the clause that says which steps a job without a group loses by ending now."""
    if decision.job.best_step is None or not decision.job.attempt:
        return ""
    return unsaved_remark(decision.job, decision.attempt)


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
    _close_suspension(decision)
    decision.update_job(turn=replace(job.turn, claim=None))
    names = ", ".join(node.label for node in placement.nodes)
    decision.set_job_state(
        JobState.STARTING,
        Reason.PLACED,
        f"starting attempt {new_attempt.number} on {names}",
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
    decision.update_job(turn=replace(job.turn, claim=waiting.claim))
    if deadline is not None:
        decision.decide_again_at(deadline)
    return decision.build_update()


def saved_explanation(job: Job) -> tuple[object, ...]:
    """Return why the job waits, as a tuple that equals an unchanged ``WaitExplanation``."""
    return job.reason, job.message, job.turn.claim


def wait_for_stray_group(job: Job, attempt: Attempt | None, problem: str, now: float) -> JobUpdate:
    """Keep the job waiting until a stray group of it is removed."""
    decision = JobDecision(job, attempt, now)
    text = (
        f"an earlier attempt could not be removed yet: {problem}; "
        "the job waits, and KeepStep tries again"
    )
    decision.set_job_state(job.state, Reason.NOT_REMOVED, text)
    return decision.build_update()


def suspend_job(decision: JobDecision, text: str, reason: Reason = Reason.SUSPENDED) -> None:
    """Suspend the job.

    The message is ``text``, any problem of the attempt, and the step from which the job will
    continue.
    """
    if decision.job.attempt:
        attempt = decision.attempt
        # The message of a suspended attempt says what went wrong, such as a failed save.
        problem = attempt.message if attempt.reason == Reason.SUSPEND_REQUESTED else ""
        text = "; ".join(filter(None, (text, problem, describe_resume_point(decision.job))))
    # The wait after a preemption counts as suspended time. Add it up before ``suspended_at`` is
    # overwritten.
    _close_suspension(decision)
    decision.set_job_state(
        JobState.SUSPENDED,
        reason,
        text,
        suspended_at=decision.now,
        turn=replace(decision.job.turn, claim=None),
    )


def keep_held(decision: JobDecision, hold: JobHold) -> None:
    """Suspend the job, or keep it suspended, and say what would resume it."""
    if decision.job.state is not JobState.SUSPENDED:
        # The wait after a preemption counts as suspended time. Add it up before ``suspended_at`` is
        # overwritten.
        _close_suspension(decision)
        decision.update_job(suspended_at=decision.now, turn=replace(decision.job.turn, claim=None))
    parts = (
        f"suspended, because {hold.why}",
        describe_resume_point(decision.job) if decision.job.attempt else "",
        hold.remedy,
    )
    decision.set_job_state(JobState.SUSPENDED, hold.reason, "; ".join(filter(None, parts)))


def requeue_job(decision: JobDecision) -> None:
    """Put a job back into the queue whose attempt ended through no fault of its own.

    Either it had fewer nodes than its script turned out to need, or it was preempted. The job keeps
    its age in the queue. ``suspended_at`` stops the clock of its run limit.
    """
    if decision.attempt.reason == Reason.TOO_FEW_NODES:
        # Tell the scheduler never to start this job on fewer than all of its nodes.
        decision.update_job(turn=replace(decision.job.turn, elastic=False))
        text = f"{decision.attempt.message}. It starts again when all nodes are free"
    else:
        text = (
            f"preempted, because {decision.attempt.message}; {describe_resume_point(decision.job)}"
        )
    decision.set_job_state(
        JobState.PENDING,
        decision.attempt.reason,
        text,
        suspended_at=min(decision.now, decision.attempt.ended_at or decision.now),
    )


def describe_resume_point(job: Job) -> str:
    """Describe the state from which a stopped job continues."""
    stored_step = job.stored_step
    best_step = job.best_step
    if stored_step is None and best_step is None:
        return (
            "KeepStep has saved no state, so the script continues from its own checkpoint or "
            "starts over"
        )
    if stored_step is None:
        return f"it has no checkpoint, so it will repeat its {best_step} steps"
    steps_behind = max(0, (best_step or stored_step) - stored_step)
    if steps_behind:
        lost = f", {steps_behind} step{'' if steps_behind == 1 else 's'} behind its last one"
    else:
        lost = ", its last step"
    return f"it continues from the checkpoint of step {stored_step}{lost}"


def resume_job(decision: JobDecision, text: str) -> None:
    _close_suspension(decision)
    decision.set_job_state(JobState.PENDING, Reason.RESUMED, text, resumed_at=decision.now)


def _close_suspension(decision: JobDecision) -> None:
    """End the job's current suspension, if any, and add its length to ``suspended_s``.

    That time does not count toward ``timeouts.run_hours``. Time before the job first ran never
    does.
    """
    paused_s = 0.0
    if decision.job.suspended_at is not None and decision.job.started_at is not None:
        paused_s = max(0.0, decision.now - decision.job.suspended_at)
    decision.update_job(suspended_at=None, suspended_s=decision.job.suspended_s + paused_s)


def run_deadline(job: Job) -> float | None:
    """Return when the job reaches ``timeouts.run_hours``, in Unix seconds.

    Suspended time does not count. None: no limit applies now.
    """
    run_s = job.spec.timeouts.run_s
    if run_s is None or job.started_at is None or job.suspended_at is not None:
        return None
    return job.started_at + job.suspended_s + run_s


def run_timeout_text(job: Job) -> str:
    return f"ran longer than timeouts.run_hours = {job.spec.timeouts.run_hours:g}"


def is_waiting_for_nodes(job: Job) -> bool:
    """Return whether the job waits for nodes, and for nothing else.

    A pending job may instead wait for other jobs to end (``chain.awaits``), or pause after it has
    lost several attempts (``turn.retry_at``).
    """
    return (
        job.state is JobState.PENDING
        and job.desired is DesiredJobState.RUN
        and not job.chain.awaits
        and job.turn.retry_at is None
    )


def waiting_since(job: Job, attempt: Attempt | None) -> float:
    """Return when a PENDING job began to wait for nodes (Unix seconds)."""
    ended_at = attempt.ended_at if attempt is not None else None
    return max(at for at in (job.created_at, ended_at, job.resumed_at) if at is not None)
