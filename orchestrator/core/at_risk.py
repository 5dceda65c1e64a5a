"""PURE: how much work a job would lose if a rank or a node failed now."""

from __future__ import annotations

from dataclasses import dataclass

from keepstep.protocol.report import Source
from orchestrator.core.estimates import trains
from orchestrator.core.model import Job


@dataclass(frozen=True)
class Loss:
    """Finished steps that would be repeated, about how long they took, and where the state would come from."""

    steps: int
    seconds: float | None
    source: Source


def at_risk(job: Job) -> tuple[Loss, Loss] | None:
    """Return the loss for (a rank, a node). None unless the job trains and reports steps."""
    if not trains(job) or not job.step or job.pace.counted_step is not None or (behind := job.pace.behind) is None:
        return None
    speed, unsaved = job.pace.steps_per_second, max(0, job.step - (job.stored_step or 0))

    def loss(steps: int | None, source: Source) -> Loss:
        if steps is None or (job.stored_step and steps > unsaved):
            steps, source = unsaved, Source.STORAGE if job.stored_step else Source.NONE
        return Loss(steps, steps / speed if speed else None, source)

    return loss(behind.in_memory, Source.MEMORY), loss(behind.on_peers, Source.PEER)
