"""What a job has shown about its protection.

It passes from each attempt to the server, and from there to the next attempt.
"""

from dataclasses import dataclass
from typing import Annotated

from keepstep.protocol.report import ProtectionReport
from keepstep.protocol.sanitizing import ValueLimits
from keepstep.protocol.verification import Verification

KEPT_ROLLBACKS = 20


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
class Rehearsal:
    """A verdict without a kill says why there has been none."""

    killed_generation: int | None
    verdict: Verification | None = None
    message: Annotated[str, ValueLimits(2000)] = ""


@dataclass(frozen=True)
class LastStart:
    """The newest start of a job whose files a restart may misread or overwrite."""

    began_at: float
    ended_at: float | None  # None while it runs, and if a node was lost
    is_preparing: bool  # the job has made no step yet
    is_unprotected: bool
    job_id: Annotated[str, ValueLimits(100)] = ""  # in place, a retry takes over its parent's


@dataclass(frozen=True)
class ProtectionState:
    """What is known about a job's protection and rollbacks."""

    report: ProtectionReport | None = None  # None until it is known
    has_stepped_down: bool = False  # its newest training runs as it would without KeepStep
    is_unasked: bool = False  # in any generation; see ``RankReport``
    # Some training of the job, or of the one that it retries, had no snapshots.
    needs_resume_arguments: bool = False
    rollbacks: Annotated[tuple[Rollback, ...], ValueLimits(KEPT_ROLLBACKS)] = ()  # oldest first
    # The last ones before alarms, for retention.
    good_steps: Annotated[tuple[int, ...], ValueLimits(10)] = ()
    has_resumed: bool = False  # there is evidence that a restart has worked
    rehearsal: Rehearsal | None = None  # None until the kill or a verdict
    last_start: LastStart | None = None
    is_mid_training: bool = False  # the ranks were last seen inside their loop
    requested_generation: int = 0  # in place: the newest that the user has asked to start

    @property
    def is_known(self) -> bool:
        """Whether it has anything that the next attempt needs."""
        return self != ProtectionState()

    def abandons(self, step: int, attempt: int, generation: int) -> bool:
        return any(rollback.abandons(step, attempt, generation) for rollback in self.rollbacks)

    def for_retry(self, in_place: bool = False) -> ProtectionState:
        """Return the part of this state that a retry of the job starts with."""
        return ProtectionState(
            needs_resume_arguments=self.needs_resume_arguments,
            last_start=self.last_start if in_place else None,  # it meets the same files
            is_mid_training=self.is_mid_training,
        )
