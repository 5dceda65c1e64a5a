"""The table of verbs is complete."""

from __future__ import annotations

import pytest

from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.model.stops import Stop, StopCause
from orchestrator.jobs.rules.lifecycle.allowed_requests import REFUSALS, TABLE, EffectiveState, VerbEffect, effective_state
from tests.orchestrator.make import job


def test_every_verb_is_answered_at_every_standing() -> None:
    assert all(set(row) == set(EffectiveState) for row in TABLE.values())
    assert {said for row in TABLE.values() for said in row.values() if not isinstance(said, VerbEffect)} == set(REFUSALS)


@pytest.mark.parametrize(
    ("state", "stop", "at"),
    [
        *((state, None, EffectiveState.ACTIVE) for state in (JobState.STARTING, JobState.RUNNING, JobState.RECOVERING)),
        (JobState.PENDING, None, EffectiveState.PENDING),
        (JobState.PENDING, Stop(StopCause.SUSPEND), EffectiveState.SUSPENDING),
        (JobState.RECOVERING, Stop(StopCause.SUSPEND), EffectiveState.SUSPENDING),
        (JobState.SUSPENDED, Stop(StopCause.SUSPEND), EffectiveState.SUSPENDED),
        (JobState.SUSPENDED, None, EffectiveState.PENDING),
        (JobState.SUSPENDED, Stop(StopCause.CANCEL), EffectiveState.CANCELLING),
        (JobState.RUNNING, Stop(StopCause.CANCEL), EffectiveState.CANCELLING),
        (JobState.SUCCEEDED, Stop(StopCause.SUSPEND), EffectiveState.ENDED),
        (JobState.FAILED, Stop(StopCause.CANCEL), EffectiveState.ENDED),
        (JobState.CANCELLED, Stop(StopCause.CANCEL), EffectiveState.CANCELLED),
    ],
)
def test_what_a_user_wants_counts_beside_the_state(state: JobState, stop: Stop | None, at: EffectiveState) -> None:
    assert effective_state(job(state, stop=stop)) is at
