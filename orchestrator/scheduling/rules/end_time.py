"""Estimates when a job will be done.

PURE. Without a basis, there is no estimate.
"""

from orchestrator.jobs.model.entities import Job, is_training
from orchestrator.jobs.rules.lifecycle.stopping import run_deadline

HORIZON_S = 10 * 365 * 86400.0  # a later end means that success.steps is not meant to be reached


def remaining_s(job: Job) -> float | None:
    """Return how many seconds the job needs for the rest of ``success.steps`` once it runs."""
    goal = job.spec.success.steps
    if goal is None or job.step is None or job.step > goal:
        return None
    seconds = job.pace.seconds_for(goal - job.step)
    return seconds if seconds is not None and seconds < HORIZON_S else None


def steps_per_second(job: Job) -> float | None:
    """Return the recent speed of a job that is training."""
    return job.pace.steps_per_second if is_training(job) else None


def estimated_end(job: Job, now: float) -> float | None:
    """Return when a training job will reach ``success.steps`` or its time limit, in Unix seconds.

    None if it is not training, or if the time for its steps is unknown.
    """
    if not is_training(job):
        return None
    seconds = remaining_s(job)
    if seconds is None:
        return None
    done_at = now + seconds
    return min(done_at, run_deadline(job) or done_at)
