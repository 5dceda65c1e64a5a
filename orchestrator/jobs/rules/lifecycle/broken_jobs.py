"""The fallbacks for a job whose own rules raise an error. They use none of those rules. PURE."""

from __future__ import annotations

from dataclasses import replace

from keepstep.protocol.reasons import Reason
from orchestrator.jobs.model.actions import JobUpdate, RemoveGroup
from orchestrator.jobs.model.entities import Attempt, ClusterView, Job
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.rules.lifecycle.decision import JobDecision

PAUSE_S = 60.0


def leave_queue(job: Job, attempt: Attempt | None, now: float) -> JobUpdate:
    """Pause a waiting job. Otherwise each plan would give it the nodes that others wait for."""
    decision = JobDecision(job, attempt, now)
    decision.set_job_state(
        JobState.PENDING,
        Reason.WAITING_FOR_NODES,
        f"an error in KeepStep keeps it from starting; it tries again every {PAUSE_S:g} s. "
        "Ask an operator to read the server's log",
        scheduling=replace(job.scheduling, claim=None, retry_at=now + PAUSE_S),
    )
    return decision.build_update()


def cancel_by_removal(job: Job, cluster: ClusterView, now: float) -> JobUpdate:
    """Remove the job's group without a final checkpoint, and end the job once that is gone."""
    attempt = cluster.attempts.get(job.id)
    decision = JobDecision(job, attempt, now)
    message = "cancelled without a final checkpoint, because of an error in KeepStep"
    if attempt is not None and attempt.state is not AttemptState.ENDED:
        key = (job.id, attempt.number)
        absence = cluster.groups[key].absence
        if absence and absence.out_of_reach and absence.over_in_s:  # its ranks may still run
            return decision.build_update()
        is_gone = key in cluster.removed_groups and absence is not None
        if not is_gone or job.state is not JobState.CANCELLING:
            decision.set_job_state(JobState.CANCELLING, Reason.STOPPING, message)
            decision.set_attempt_state(AttemptState.REMOVING, ended_at=attempt.ended_at or now)
            decision.add_action(RemoveGroup(*key))
            return decision.build_update()
        decision.set_attempt_state(AttemptState.ENDED)
    decision.set_job_state(JobState.CANCELLED, Reason.CANCELLED, message, ended_at=now)
    return decision.build_update()
