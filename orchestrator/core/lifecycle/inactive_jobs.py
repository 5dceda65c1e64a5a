"""Decides about jobs without a group: they wait for nodes, stay suspended, or end. PURE.

Invariants: the user's request comes first; suspended and preempted time does not count toward
``timeouts.run_hours``.
"""

from __future__ import annotations

from dataclasses import replace

from keepstep.reasons import Reason
from orchestrator.core.actions import JobUpdate
from orchestrator.core.lifecycle.decision import JobDecision
from orchestrator.core.lifecycle.group_spec import StorageLayout, plan_group_creation
from orchestrator.core.lifecycle.lost_attempts import await_retry
from orchestrator.core.lifecycle.unsaved_work import unsaved_remark
from orchestrator.core.model.entities import Attempt, Job
from orchestrator.core.model.holds import JobHold, is_paused_at_rung
from orchestrator.core.model.states import AttemptState, DesiredJobState, JobState
from orchestrator.core.scheduling.outcomes import JobPlacement, WaitExplanation


def decide_without_group(d: JobDecision) -> None:
    """Apply the user's request and the run limit.

    If the job keeps waiting, ``place_job`` or ``keep_waiting`` decides next.
    """
    limit = run_deadline(d.job)
    suspended = d.job.state is JobState.SUSPENDED
    if d.job.state.final:
        return
    if d.job.desired is DesiredJobState.CANCEL:
        when = "while it was suspended" if suspended else "while it waited"
        when = (
            f"at its rung, step {d.job.stop_at}; `keepstep retry {d.job.id}` continues it"
            if is_paused_at_rung(d.job)
            else when
        )
        d.set_job_state(
            JobState.CANCELLED,
            Reason.CANCELLED,
            f"cancelled {when}{_describe_loss(d)}",
            ended_at=d.now,
            suspended_at=None,
        )
    elif d.job.desired is DesiredJobState.SUSPEND:
        if not suspended:
            suspend_job(d, "suspended while it waited")
        elif d.job.reason != Reason.SUSPENDED:
            # It was held, and the end of that hold will not resume it now.
            d.set_job_state(JobState.SUSPENDED, Reason.SUSPENDED, "suspended until you resume it")
    elif d.hold is not None:
        keep_held(d, d.hold)
    elif suspended:
        resume_job(d, "resumed; waiting for nodes")
    elif limit is not None and d.now >= limit:
        d.set_job_state(
            JobState.FAILED,
            Reason.RUN_TIMEOUT,
            run_timeout_text(d.job) + _describe_loss(d),
            ended_at=d.now,
        )
    else:
        await_retry(d)


def _describe_loss(d: JobDecision) -> str:
    """Say what a job loses by ending now. Only an attempt could save its kept snapshots."""
    remark = (
        unsaved_remark(d.job, d.attempt) if d.job.best_step is not None and d.job.attempt else ""
    )
    if d.job.turn.kept is None:
        return remark
    return (
        f"; all steps after step {d.job.stored_step or 0} were only in the nodes' memory, "
        f"and are lost{remark}"
    )


def place_job(
    job: Job, attempt: Attempt | None, placement: JobPlacement, now: float, roots: StorageLayout
) -> JobUpdate:
    """Start a new attempt of a waiting job on the chosen nodes."""
    d = JobDecision(job, attempt, now)
    resources = job.spec.resources
    new = Attempt(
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
    d.new_attempt(new)
    _start_clock(d)
    d.learn(turn=replace(job.turn, claim=None))
    names = ", ".join(node.label for node in placement.nodes)
    d.set_job_state(
        JobState.STARTING,
        Reason.PLACED,
        f"starting attempt {new.number} on {names}{placement.remark}",
        attempt=new.number,
    )
    d.add_action(plan_group_creation(d.job, new, roots))
    return d.step()


def keep_waiting(
    job: Job, attempt: Attempt | None, waiting: WaitExplanation, now: float
) -> JobUpdate:
    """Keep the job in the queue and record why it waits."""
    limit = run_deadline(job)
    if waiting == saved_explanation(job) and limit == job.look_again_at:
        return JobUpdate(job, attempt, changed=False)
    d = JobDecision(job, attempt, now)
    d.set_job_state(
        JobState.PENDING,
        waiting.reason,
        waiting.message,
        estimated_start_at=waiting.estimated_start_at,
    )
    d.learn(turn=replace(job.turn, claim=waiting.claim))
    if limit is not None:
        d.look_again(limit)
    return d.step()


def saved_explanation(job: Job) -> tuple[object, ...]:
    """Return what equals the scheduler's ``WaitExplanation`` if that has no news."""
    return job.reason, job.message, job.estimated_start_at, job.turn.claim


def wait_for_stray_group(job: Job, attempt: Attempt | None, problem: str, now: float) -> JobUpdate:
    """Keep the job waiting until a stray group of it is removed."""
    d = JobDecision(job, attempt, now)
    text = (
        f"an earlier attempt could not be removed yet: {problem}; "
        "the job waits, and KeepStep tries again"
    )
    d.set_job_state(job.state, Reason.NOT_REMOVED, text)
    return d.step()


def suspend_job(d: JobDecision, text: str) -> None:
    """Suspend the job.

    The message is ``text``, any problem of the attempt, and the step from which the job will
    continue.
    """
    if d.job.attempt:
        added = d.attempt.message if d.attempt.reason == Reason.SUSPEND_REQUESTED else ""
        text = "; ".join(filter(None, (text, added, describe_resume_point(d.job))))
    _start_clock(d)
    d.set_job_state(
        JobState.SUSPENDED,
        Reason.SUSPENDED,
        text,
        suspended_at=d.now,
        turn=replace(d.job.turn, claim=None),
    )


def keep_held(d: JobDecision, hold: JobHold) -> None:
    """Suspend the job, or keep it suspended, and say what would resume it."""
    if d.job.state is not JobState.SUSPENDED:
        _start_clock(d)
        d.learn(suspended_at=d.now, turn=replace(d.job.turn, claim=None))
    unsaved = d.attempt.message if d.job.attempt and d.attempt.reason == Reason.AT_RUNG else ""
    parts = (
        f"suspended, because {hold.why}",
        unsaved,
        describe_resume_point(d.job) if d.job.attempt else "",
        hold.remedy,
    )
    d.set_job_state(JobState.SUSPENDED, hold.reason, "; ".join(filter(None, parts)))


def requeue_job(d: JobDecision) -> None:
    """Put a job back into the queue whose attempt ended through no fault of its own.

    It keeps its age, and its run time stands still.
    """
    if d.attempt.reason == Reason.TOO_FEW_NODES:
        d.learn(turn=replace(d.job.turn, elastic=False))
        text = f"{d.attempt.message}. It starts again when all nodes are free"
    else:
        text = f"preempted, because {d.attempt.message}; {describe_resume_point(d.job)}"
    d.set_job_state(
        JobState.PENDING,
        d.attempt.reason,
        text,
        suspended_at=min(d.now, d.attempt.ended_at or d.now),
    )


def describe_resume_point(job: Job) -> str:
    """Describe the state from which a stopped job continues."""
    stored = job.stored_step
    best = job.best_step
    if stored is None and best is None:
        return (
            "KeepStep has saved no state, so the script continues from its own checkpoint or "
            "starts over"
        )
    unless = ", unless it gets back the nodes that keep its snapshots" if job.turn.kept else ""
    if stored is None:
        return f"it has no checkpoint, so it will repeat its {best} steps{unless}"
    behind = max(0, (best or stored) - stored)
    lost = (
        f", {behind} step{'' if behind == 1 else 's'} behind its last one{unless}"
        if behind
        else ", its last step"
    )
    return f"it continues from the checkpoint of step {stored}{lost}"


def resume_job(d: JobDecision, text: str) -> None:
    _start_clock(d)
    d.set_job_state(JobState.PENDING, Reason.RESUMED, text, resumed_at=d.now)


def _start_clock(d: JobDecision) -> None:
    """End the time that does not count toward ``timeouts.run_hours``."""
    paused_s = (
        0.0
        if d.job.suspended_at is None or d.job.started_at is None
        else max(0.0, d.now - d.job.suspended_at)
    )
    d.learn(suspended_at=None, suspended_s=d.job.suspended_s + paused_s)


def run_deadline(job: Job) -> float | None:
    """Return when the job reaches ``timeouts.run_hours`` (Unix seconds), not counting suspended
    time.

    None: no limit applies now.
    """
    run_s = job.spec.timeouts.run_s
    if run_s is None or job.started_at is None or job.suspended_at is not None:
        return None
    return job.started_at + job.suspended_s + run_s


def run_timeout_text(job: Job) -> str:
    return f"ran longer than timeouts.run_hours = {job.spec.timeouts.run_hours:g}"


def is_waiting_for_nodes(job: Job) -> bool:
    """Return whether the job waits for nodes."""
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
