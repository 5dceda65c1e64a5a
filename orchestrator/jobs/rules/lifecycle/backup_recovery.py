"""Brings a job from a backup up to date with its folder in storage. PURE.

The job may have had more attempts since the backup. Its folder then refuses all earlier ones, so
the next attempt needs a higher number.
"""

from __future__ import annotations

from keepstep.protocol.reasons import Reason
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Attempt, Job
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.rules.lifecycle.decision import JobDecision
from orchestrator.jobs.rules.lifecycle.verification import give_up_verdicts
from workers.contract.messages import Outcome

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
