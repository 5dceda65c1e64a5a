"""Where the time of an attempt went, as its coordinator reports it."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated

from keepstep.protocol.sanitizing import LATEST_TIME, ValueLimits

Seconds = Annotated[float, ValueLimits(LATEST_TIME)]


class Bucket(StrEnum):
    """A use of time. Every second in which a job holds nodes falls into exactly one bucket."""

    PREPARING = "preparing"  # building the runtime, before the first ranks of an attempt
    STARTUP = "startup"  # agents, imports, the script's own setup, restoring
    FIRST_STEP = "first_step"  # includes compilation
    PRODUCTIVE = "productive"  # computing new steps
    DATA_WAIT = "data_wait"
    COMMUNICATION = "communication"  # the part that computing does not hide
    CHECKPOINT = "checkpoint"  # training stood still for a snapshot or a save
    BETWEEN_STEPS = "between_steps"  # evaluation and the like
    REPEATED_STEPS = "repeated_steps"
    RECOVERY = "recovery"  # from the last step before a failure to the first step after it
    MOVING = "moving"  # the same for a planned change of nodes
    ENDING = "ending"  # after the last step
    UNMEASURED = "unmeasured"  # the script ran, but reports no steps
    SPARE = "spare"  # nodes that stand by
    IDLE_GPUS = "idle_gpus"  # GPUs that the job held, but did not use


# The others have a cost but no seconds: they hold a part of the job's hardware while the rest does
# something else.
TIMED_BUCKETS: tuple[Bucket, ...] = tuple(
    bucket for bucket in Bucket if bucket not in (Bucket.SPARE, Bucket.IDLE_GPUS)
)


@dataclass(frozen=True)
class Timesheet:
    """Seconds by bucket since the attempt's first coordinator started.

    ``pending_s`` follow the ``settled`` seconds and end at the time of the report. Their bucket is
    a guess: the silence since the last step may still turn out to be an evaluation or a hang. Once
    the group has ended, nothing is pending and nothing grows.
    ``steps``: new steps, without repeated ones.

    A coordinator that takes over recomputes the time since its state was saved. So settled values
    can briefly fall, or shift a little.
    """

    settled: dict[Bucket, Seconds] = field(default_factory=dict)
    pending: Bucket = Bucket.STARTUP
    pending_s: Seconds = 0.0
    steps: int = 0
    drill_s: float = 0.0  # the part of the settled recovery and repeated steps that drills caused

    @property
    def total_s(self) -> float:
        return sum(self.settled.values()) + self.pending_s
