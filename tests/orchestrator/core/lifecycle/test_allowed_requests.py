"""The table of verbs is complete."""

from __future__ import annotations

import pytest

from orchestrator.core.lifecycle.allowed_requests import REFUSALS, TABLE, EffectiveState, VerbEffect, effective_state
from orchestrator.core.model.states import DesiredJobState, JobState
from tests.orchestrator.make import job


def test_every_verb_is_answered_at_every_standing() -> None:
    assert all(set(row) == set(EffectiveState) for row in TABLE.values())
    assert {said for row in TABLE.values() for said in row.values() if not isinstance(said, VerbEffect)} == set(REFUSALS)


@pytest.mark.parametrize(
    ("state", "desired", "at"),
    [
        *((state, DesiredJobState.RUN, EffectiveState.ACTIVE) for state in (JobState.STARTING, JobState.RUNNING, JobState.RECOVERING)),
        (JobState.PENDING, DesiredJobState.RUN, EffectiveState.PENDING),
        (JobState.PENDING, DesiredJobState.SUSPEND, EffectiveState.SUSPENDING),
        (JobState.RECOVERING, DesiredJobState.SUSPEND, EffectiveState.SUSPENDING),
        (JobState.SUSPENDED, DesiredJobState.SUSPEND, EffectiveState.SUSPENDED),
        (JobState.SUSPENDED, DesiredJobState.RUN, EffectiveState.PENDING),
        (JobState.SUSPENDED, DesiredJobState.CANCEL, EffectiveState.CANCELLING),
        (JobState.RUNNING, DesiredJobState.CANCEL, EffectiveState.CANCELLING),
        (JobState.SUCCEEDED, DesiredJobState.SUSPEND, EffectiveState.ENDED),
        (JobState.FAILED, DesiredJobState.CANCEL, EffectiveState.ENDED),
        (JobState.CANCELLED, DesiredJobState.CANCEL, EffectiveState.CANCELLED),
    ],
)
def test_what_a_user_wants_counts_beside_the_state(state: JobState, desired: DesiredJobState, at: EffectiveState) -> None:
    assert effective_state(job(state, desired=desired)) is at
