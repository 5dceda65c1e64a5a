"""The steps that an ended job finished but did not get into a checkpoint. PURE."""

from __future__ import annotations

from dataclasses import replace

from keepstep.protocol.protection import ProtectionLevel
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Attempt, Job


def unsaved_steps(job: Job, attempt: Attempt) -> int:
    """Return how many steps a retry has to repeat; 0 if that is unknown."""
    return (
        max(0, (job.best_step or 0) - (job.stored_step or 0)) if _calls_restore(job, attempt) else 0
    )


def _calls_restore(job: Job, attempt: Attempt) -> bool:
    """Return whether the script calls ``run.restore``.

    Any other script may have saved its state itself, so KeepStep cannot tell what it loses.
    """
    # Three things prove the call: snapshots, a checkpoint that KeepStep has stored, or a rank that
    # reports its restored step.
    has_snapshots = (
        job.protection.report is not None
        and job.protection.report.level is ProtectionLevel.SNAPSHOTS
    )
    return (
        has_snapshots
        or job.stored_step is not None
        or any(rank.restored is not None for rank in attempt.ranks)
    )


def with_lost_work(update: JobUpdate) -> JobUpdate:
    """Count a newly failed job's unsaved steps as lost, in its ledger and its last incident."""
    job = update.job
    attempt = update.attempt
    if attempt is None or not _calls_restore(job, attempt):
        return update
    incidents = update.incidents
    # The job never recovered from its open incidents. Charge the newest one with the steps between
    # the last checkpoint (``stored_step``) and the last step before that incident.
    if job.open_incidents:
        last = job.open_incidents[-1]
        if last.last_step is not None:
            lost_steps = max(0, last.last_step - (job.stored_step or 0))
            incidents += (replace(last, lost_steps=lost_steps),)
    return replace(update, incidents=incidents, lost_steps=unsaved_steps(job, attempt))


def unsaved_remark(job: Job, attempt: Attempt) -> str:
    """Return an addition to the job's last message; empty if every step is saved."""
    steps = unsaved_steps(job, attempt)
    if not steps:
        return ""
    if job.stored_step is None:
        kept = "it has no checkpoint"
    else:
        kept = f"its newest checkpoint has step {job.stored_step}"
    return f"; {kept}, so a retry repeats {steps} step{'' if steps == 1 else 's'}"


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
