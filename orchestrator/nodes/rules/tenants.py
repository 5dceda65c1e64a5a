"""Says which jobs hold which nodes, and whether they could leave them without a loss. PURE."""

from __future__ import annotations

from dataclasses import dataclass

from orchestrator.jobs.model.entities import Attempt, ClusterView, Job
from orchestrator.jobs.model.states import AttemptState, JobState


@dataclass(frozen=True)
class Tenant:
    """A job that holds nodes."""

    job_id: str
    node_ids: frozenset[str]
    can_save: bool


def list_tenants(cluster: ClusterView, now: float) -> list[Tenant]:
    jobs = {job.id: job for job in cluster.jobs}
    return [
        Tenant(
            job_id,
            frozenset(place.node_id for place in attempt.nodes),
            job_id in jobs and _can_save(jobs[job_id], attempt, now),
        )
        for job_id, attempt in cluster.attempts.items()
        if attempt.state is not AttemptState.ENDED
    ]


def _can_save(job: Job, attempt: Attempt, now: float) -> bool:
    """Return whether the job loses no work if it is asked to save and leave."""
    if job.cannot_save(now):
        return False
    is_training = job.state is JobState.RUNNING and attempt.state is AttemptState.ACTIVE
    if job.preemptible or not is_training:
        return True
    is_protected = not job.protection.has_stepped_down and job.scheduling.can_resume is not False
    has_snapshots = all(rank.restored_at for rank in attempt.ranks if not rank.serves)
    return is_protected and has_snapshots and job.spec.restart.enabled
