"""Collects the changes that make up one decision about one job. PURE.

Invariants: jobs and attempts follow the transitions in ``states``; every change of state or reason
is recorded as an event.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from keepstep.reasons import CONTROL, Reason
from orchestrator.core.actions import JobUpdate, ReconcilerAction
from orchestrator.core.model.entities import Attempt, Job, JobEvent, attempt_source
from orchestrator.core.model.holds import JobHold
from orchestrator.core.model.states import (
    ATTEMPT_TRANSITIONS,
    AttemptState,
    JobState,
    can_transition,
)
from workers.contract.messages import CheckpointCheck, CheckpointRecord, Incident

_ENDED_BY_SERVER = (Reason.GROUP_LOST, Reason.RUN_TIMEOUT)


class JobDecision:
    """A decision in progress.

    ``step`` returns the result. A message that quotes one of the ``reported_texts`` counts as the
    job's.
    """

    def __init__(
        self,
        job: Job,
        attempt: Attempt | None,
        now: float,
        hold: JobHold | None = None,
        must_leave: bool = False,
    ) -> None:
        self._before = (_with(job, look_again_at=None), attempt)
        self.job = job
        self.now = now
        self.hold = hold
        self.must_leave = must_leave  # another job gets its nodes, even if it cannot save
        self._attempt = attempt
        self.reported_texts: list[str] = []
        if attempt and attempt.outcome and attempt.reason not in _ENDED_BY_SERVER:
            self.reported_texts.append(attempt.message)
        self._deadlines: list[float] = []
        self._events: list[JobEvent] = []
        self._actions: list[ReconcilerAction] = []
        self._incidents: list[Incident] = []
        self._checkpoints: list[CheckpointRecord] = []
        self._pruned: list[str] = []
        self._checks: list[CheckpointCheck] = []

    @property
    def attempt(self) -> Attempt:
        assert self._attempt is not None, f"{self.job.id} has no attempt"
        return self._attempt

    def set_job_state(
        self, state: JobState, reason: Reason | str, message: str, **facts: Any
    ) -> None:
        """Set the job's state, reason and message. The state may stay the same."""
        # At most one transition per decision, because the database sees only the result.
        old = self._before[0].state
        if not can_transition(old, state) or self.job.state not in (old, state):
            raise AssertionError(
                f"{self.job.id}: {old} must not become {state} ({reason}: {message})"
            )
        if (self.job.state, self.job.reason) != (state, str(reason)):
            self.tell(str(reason), message)
        self.job = _with(
            self.job,
            state=state,
            reason=str(reason),
            message=message,
            message_source=self._find_source(message),
            **facts,
        )

    def set_attempt_state(self, state: AttemptState, **facts: Any) -> None:
        old = self.attempt.state
        if old != state and state not in ATTEMPT_TRANSITIONS[old]:
            raise AssertionError(
                f"{self.job.id}: attempt {self.attempt.number} is {old} and must not become {state}"
            )
        self._attempt = replace(self.attempt, state=state, **facts)

    def new_attempt(self, attempt: Attempt) -> None:
        assert self._attempt is None or self._attempt.state is AttemptState.ENDED, (
            f"{self.job.id}: the last attempt has not ended"
        )
        self._attempt = attempt

    def learn(self, **facts: Any) -> None:
        """Update fields of the job other than its state."""
        self.job = _with(self.job, **facts)

    def learn_attempt(self, **facts: Any) -> None:
        self._attempt = replace(self.attempt, **facts)

    def add_action(self, action: ReconcilerAction) -> None:
        self._actions.append(action)

    def tell(self, reason: str, message: str) -> None:
        """Add an event to the job."""
        number = self._attempt.number if self._attempt is not None else None
        source = self._find_source(message)
        event = JobEvent(self.job.id, self.now, str(reason), message, source, attempt=number)
        self._events.append(event)

    def _find_source(self, message: str) -> str:
        quotes_job = any(text and text in message for text in self.reported_texts)
        return attempt_source(self.attempt.number) if quotes_job else CONTROL

    def record(
        self,
        events: tuple[JobEvent, ...] = (),
        incidents: tuple[Incident, ...] = (),
        checkpoints: tuple[CheckpointRecord, ...] = (),
        pruned: tuple[str, ...] = (),
        checks: tuple[CheckpointCheck, ...] = (),
    ) -> None:
        """Save records that a group reported, together with the decision."""
        self._events += events
        self._incidents += incidents
        self._checkpoints += checkpoints
        self._pruned += pruned
        self._checks += checks

    def look_again(self, at: float) -> None:
        """Decide again at ``at`` (Unix seconds), even if nothing changes."""
        self._deadlines.append(at)

    def step(self) -> JobUpdate:
        recorded = (
            self._events or self._incidents or self._checkpoints or self._pruned or self._checks
        )
        after = (_with(self.job, look_again_at=None), self._attempt)
        old = self._before[1]
        new = self._attempt
        return JobUpdate(
            job=_with(self.job, look_again_at=min(self._deadlines, default=None)),
            attempt=self._attempt,
            events=tuple(self._events),
            incidents=tuple(self._incidents),
            checkpoints=tuple(self._checkpoints),
            pruned=tuple(self._pruned),
            checks=tuple(self._checks),
            actions=tuple(self._actions),
            changed=bool(recorded) or after != self._before,
            same_ranks=bool(
                old and new and old.ranks and old.ranks is new.ranks and old.number == new.number
            ),
        )


def _with(job: Job, **facts: Any) -> Job:
    """Like ``replace``, but cheap if nothing changes, as for most jobs in most passes."""
    for name, value in facts.items():
        if getattr(job, name) != value:
            return replace(job, **facts)
    return job
