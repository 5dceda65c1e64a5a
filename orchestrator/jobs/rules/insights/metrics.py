"""The present state of all jobs, for ``/metrics``. PURE values."""

from __future__ import annotations

from dataclasses import dataclass

from orchestrator.jobs.model.states import JobState


@dataclass(frozen=True)
class JobMetrics:
    """Figures over all jobs. Times are Unix seconds."""

    jobs: dict[JobState, int]
    unreachable: int
    checkpoints: int
    waiting_since: float | None  # of the job that has waited longest
    # By training job: its newest intact checkpoint, or its attempt's start if that is later.
    checkpointed_at: dict[str, float]
