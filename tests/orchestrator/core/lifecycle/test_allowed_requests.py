"""The table of verbs is complete."""

from __future__ import annotations

import pytest

from orchestrator.core.lifecycle.allowed_requests import REFUSALS, TABLE, Effect, Standing, standing
from orchestrator.core.model.states import Desired, JobState
from tests.orchestrator.make import job


def test_every_verb_is_answered_at_every_standing() -> None:
    assert all(set(row) == set(Standing) for row in TABLE.values())
    assert {said for row in TABLE.values() for said in row.values() if not isinstance(said, Effect)} == set(REFUSALS)


@pytest.mark.parametrize(
    ("state", "desired", "at"),
    [
        *((state, Desired.RUN, Standing.ACTIVE) for state in (JobState.STARTING, JobState.RUNNING, JobState.RECOVERING)),
        (JobState.PENDING, Desired.RUN, Standing.PENDING),
        (JobState.PENDING, Desired.SUSPEND, Standing.SUSPENDING),
        (JobState.RECOVERING, Desired.SUSPEND, Standing.SUSPENDING),
        (JobState.SUSPENDED, Desired.SUSPEND, Standing.SUSPENDED),
        (JobState.SUSPENDED, Desired.RUN, Standing.PENDING),
        (JobState.SUSPENDED, Desired.CANCEL, Standing.CANCELLING),
        (JobState.RUNNING, Desired.CANCEL, Standing.CANCELLING),
        (JobState.SUCCEEDED, Desired.SUSPEND, Standing.ENDED),
        (JobState.FAILED, Desired.CANCEL, Standing.ENDED),
        (JobState.CANCELLED, Desired.CANCEL, Standing.CANCELLED),
    ],
)
def test_what_a_user_wants_counts_beside_the_state(state: JobState, desired: Desired, at: Standing) -> None:
    assert standing(job(state, desired=desired)) is at
