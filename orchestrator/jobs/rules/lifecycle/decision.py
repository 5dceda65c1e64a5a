"""Collects the changes that make up one decision about one job. PURE.

Invariants: jobs and attempts follow the transitions in ``states``; every change of state or reason
is recorded as an event, apart from the steps of a recovery.
"""

from dataclasses import dataclass, replace
from typing import Any

from keepstep.protocol.reasons import CONTROL, Reason
from orchestrator.jobs.model.actions import JobUpdate, ReconcilerAction
from orchestrator.jobs.model.entities import (
    Attempt,
    GroupPresence,
    GroupView,
    Job,
    JobEvent,
    attempt_source,
)
from orchestrator.jobs.model.states import (
    ATTEMPT_TRANSITIONS,
    AttemptState,
    JobState,
    Stop,
    can_transition,
)
from orchestrator.jobs.rules.lifecycle.group_spec import StorageLayout
from workers.contract.messages import CheckpointCheck, CheckpointRecord, GroupReport, Incident

_ON_THE_WAY = (Reason.RECOVERING, Reason.STARTING, Reason.PREPARING, Reason.TRAINING)


@dataclass(frozen=True)
class ObservedGroup:
    """One observation of a group.

    ``report``: None unless it has news; ``unreachable_text``: a text that says since when the group
    is silent, None for short silences.
    """

    presence: GroupPresence
    report: GroupReport | None
    layout: StorageLayout
    unreachable_text: str | None
    view: GroupView


class JobDecision:
    """Collects the changes, events and actions while the rules decide about one job.

    ``build_update`` returns the result. ``reported_texts`` are texts that the job itself has
    written. A message that quotes one of them gets the attempt as its source, not the server.
    ``imposed``: the stop that a cost limit, or another job's claim, demands now.
    """

    def __init__(
        self,
        job: Job,
        attempt: Attempt | None,
        now: float,
        imposed: Stop | None = None,
    ) -> None:
        # ``look_again_at`` is when the reconciler must decide again even if nothing changes. A new
        # value alone needs no saving, so leave it out of the job that we compare with at the end.
        self._old_job = _replace_if_changed(job, look_again_at=None)
        self._old_attempt = attempt
        self.job = job
        self.now = now
        self.imposed = imposed
        self._attempt = attempt
        self.reported_texts: list[str] = []
        if attempt and attempt.outcome:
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
        """Set the job's state, reason and message, and the other fields in ``facts``.

        The state may stay the same. A new state or reason gets an event.
        """
        # At most one transition per decision, because the database sees only the result.
        old = self._old_job.state
        if not can_transition(old, state) or self.job.state not in (old, state):
            raise AssertionError(
                f"{self.job.id}: {old} must not become {state} ({reason}: {message})"
            )
        is_new = (self.job.state, self.job.reason) != (state, str(reason))
        if is_new and not self._is_recovery_step(reason):
            self.add_event(str(reason), message)
        self.job = _replace_if_changed(
            self.job,
            state=state,
            reason=str(reason),
            message=message,
            message_source=self._find_source(message),
            **facts,
        )

    def _is_recovery_step(self, reason: Reason | str) -> bool:
        """Return whether the events of a failure, a move or a wait already cover this change."""
        is_recovering = self._old_job.reason == Reason.RECOVERING or self._old_job.open_incidents
        return reason in _ON_THE_WAY if is_recovering else reason == Reason.RECOVERING

    def set_attempt_state(self, state: AttemptState, **facts: Any) -> None:
        """Set the attempt's state, which may stay the same, and its other fields in ``facts``."""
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

    def update_job(self, **facts: Any) -> None:
        """Update fields of the job other than its state."""
        self.job = _replace_if_changed(self.job, **facts)

    def stop_job(self, stop: Stop) -> None:
        self.job = self.job.with_stop(stop)

    def update_attempt(self, **facts: Any) -> None:
        """Update fields of the attempt other than its state."""
        self._attempt = replace(self.attempt, **facts)

    def add_action(self, action: ReconcilerAction) -> None:
        self._actions.append(action)

    def add_event(self, reason: str, message: str) -> None:
        """Add an event to the job."""
        number = self._attempt.number if self._attempt is not None else None
        source = self._find_source(message)
        event = JobEvent(self.job.id, self.now, str(reason), message, source, attempt=number)
        self._events.append(event)

    def _find_source(self, message: str) -> str:
        """Return the source of a message: the attempt if it is quoted, else the server."""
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
        """Add records that the job's processes have reported, to be saved with the decision.

        ``pruned`` has the URLs of the checkpoints that were removed.
        """
        self._events += events
        self._incidents += incidents
        self._checkpoints += checkpoints
        self._pruned += pruned
        self._checks += checks

    def decide_again_at(self, at: float) -> None:
        """Decide again at ``at`` (Unix seconds), even if nothing changes."""
        self._deadlines.append(at)

    def have_ranks_expired(self, view: GroupView) -> bool:
        """Return whether all ranks of a missing group have certainly ended.

        If not yet, decide again when they have.
        """
        if view.presence is not GroupPresence.ABSENT or view.absence is None:
            return False
        if view.absence.over_in_s > 0:
            self.decide_again_at(self.now + view.absence.over_in_s)
        return view.absence.over_in_s == 0

    def build_update(self) -> JobUpdate:
        """Return all that was decided, as one update to save and act on."""
        has_records = bool(
            self._events or self._incidents or self._checkpoints or self._pruned or self._checks
        )
        old = self._old_attempt
        new = self._attempt
        # ``look_again_at`` is when the reconciler must decide again: at the earliest deadline. A
        # new value alone needs no saving, so compare the jobs without it.
        new_job = _replace_if_changed(self.job, look_again_at=None)
        changed = has_records or (new_job, new) != (self._old_job, old)
        # The ranks' column is large, so the store skips it if it is still the very same tuple.
        same_ranks = bool(
            old and new and old.ranks and old.ranks is new.ranks and old.number == new.number
        )
        return JobUpdate(
            job=_replace_if_changed(self.job, look_again_at=min(self._deadlines, default=None)),
            attempt=self._attempt,
            events=tuple(self._events),
            incidents=tuple(self._incidents),
            checkpoints=tuple(self._checkpoints),
            pruned=tuple(self._pruned),
            checks=tuple(self._checks),
            actions=tuple(self._actions),
            changed=changed,
            same_ranks=same_ranks,
            same_attempt=new == old,
        )


def _replace_if_changed(job: Job, **facts: Any) -> Job:
    """Like ``replace``, but cheap if nothing changes, as for most jobs in most passes."""
    for name, value in facts.items():
        if getattr(job, name) != value:
            return replace(job, **facts)
    return job
