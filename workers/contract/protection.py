"""What a job has shown about its protection.

It passes from each attempt to the server, and from there to the next attempt.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated

from keepstep.protocol.protection import FirstUpdate, ProtectionReport
from keepstep.protocol.sanitizing import ValueLimits

KEPT_ROLLBACKS = 20


class StartKind(StrEnum):
    """From where a generation began to train."""

    FIRST = "first"  # no earlier one had trained
    RESUMED = "resumed"
    STARTED_OVER = "started_over"
    UNVERIFIED = "unverified"


@dataclass(frozen=True)
class StartHistory:
    """How a job's newest generation began to train, and what earlier starts have shown."""

    generation: int = -1  # the newest one with ranks
    kind: StartKind | None = None  # of that generation; None until it trains
    # What the job had reached before it; 0: unknown; None: KeepStep saw no step.
    step_before: int | None = None
    first_update: FirstUpdate | None = None  # of the job's first start, if its steps were counted
    first_step: int = 0  # the optimizer's own count before that update
    highest_lost_step: int = 0  # of all starts that were lost
    # The newest generation that went on with another optimizer or state.
    switched_in: int | None = None

    @property
    def counts_from_zero(self) -> bool:
        """Whether this start began at step 0, so that its count of updates is the job's step."""
        is_from_scratch = self.kind in (StartKind.FIRST, StartKind.STARTED_OVER)
        first_start_counted_from_zero = self.first_update is not None and not self.first_step
        return is_from_scratch and first_start_counted_from_zero


@dataclass(frozen=True)
class CountedUpdates:
    """The updates of a rank's optimizer.

    The fields mean the same as in a ``RankReport`` that is ``counted``.
    """

    step: int
    loaded_step: int | None
    first_step_at: float
    step_at: float


@dataclass(frozen=True)
class LaterStage:
    """A training without snapshots that follows one with them.

    It counts its own steps, because those of the job stand for saved state.
    """

    after_step: int  # the job's
    first_generation: int
    previous_generation: int | None = None  # the one that ran it before that of ``starts``
    starts: StartHistory = StartHistory()
    step: int | None = None  # the newest; 0: unknown; None: KeepStep saw no step
    resumed_step: int | None = None  # of the newest start; None: unknown


@dataclass(frozen=True)
class Rollback:
    """Abandons the states after ``good_step`` that ``generation`` or an earlier one has made.

    See ``workers.policy.integrity.rollback``.
    """

    cause: Annotated[str, ValueLimits(100)]
    attempt: int
    generation: int
    good_step: int  # once the job has gone back, that of the restored state
    bad_step: int
    is_done: bool = False

    def abandons(self, step: int, attempt: int, generation: int) -> bool:
        """Return whether this rollback discards the state of ``step`` from that generation."""
        return step > self.good_step and (attempt, generation) <= (self.attempt, self.generation)


@dataclass(frozen=True)
class ProtectionState:
    """What is known about a job's protection, starts and rollbacks."""

    report: ProtectionReport | None = None  # None until it is known
    has_stepped_down: bool = False  # its newest training runs as it would without KeepStep
    starts: StartHistory = StartHistory()
    later_stage: LaterStage | None = None  # until the job reports a new step
    is_unasked: bool = False  # in any generation; see ``RankReport``
    # Some training of the job, or of the one that it retries, had no snapshots.
    needs_resume_arguments: bool = False
    rollbacks: Annotated[tuple[Rollback, ...], ValueLimits(KEPT_ROLLBACKS)] = ()  # oldest first
    # The last ones before alarms, for retention.
    good_steps: Annotated[tuple[int, ...], ValueLimits(10)] = ()

    @property
    def is_known(self) -> bool:
        """Whether it has anything that the next attempt needs."""
        return bool(self.report or self.needs_resume_arguments or self.good_steps)

    def abandons(self, step: int, attempt: int, generation: int) -> bool:
        return any(rollback.abandons(step, attempt, generation) for rollback in self.rollbacks)

    def for_retry(self) -> ProtectionState:
        """Return the part of this state that a retry of the job starts with."""
        return ProtectionState(needs_resume_arguments=self.needs_resume_arguments)
