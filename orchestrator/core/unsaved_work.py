"""The steps that an ended job finished but did not get into a checkpoint. PURE."""

from __future__ import annotations

from orchestrator.core.model import Attempt, Job


def unsaved_steps(job: Job, attempt: Attempt) -> int:
    """Return how many steps a retry has to repeat. 0 for a script without ``run.restore``: we don't know what it saved itself."""
    restores = job.stored_step is not None or any(rank.restored is not None for rank in attempt.ranks)
    return max(0, (job.best_step or 0) - (job.stored_step or 0)) if restores else 0


def unsaved_remark(job: Job, attempt: Attempt) -> str:
    """Return an addition to the job's last message; empty if every step is saved."""
    steps = unsaved_steps(job, attempt)
    kept = "it has no checkpoint" if job.stored_step is None else f"its newest checkpoint has step {job.stored_step}"
    return f"; {kept}, so a retry repeats {steps} step{'' if steps == 1 else 's'}" if steps else ""
