"""How long a server has seen a group in its state. Only time in which the server polled and Ray answered counts."""

import pytest

from orchestrator.jobs.model.entities import GroupView
from orchestrator.jobs.model.states import AttemptState as A
from orchestrator.jobs.service.observer import MAX_COUNTED_GAP_S, GroupStopwatch
from tests.orchestrator.make import ABSENT, SILENT, UNKNOWN, attempt, group_view

KEY = ("job-aaaaaaaaaaaa", 1)
HOUR = 3600.0


@pytest.mark.parametrize(
    ("polls", "in_state_s", "absent_s"),
    [
        ([(0, A.ACTIVE, group_view())], 0, 0),
        ([(0, A.ACTIVE, group_view()), (2, A.ACTIVE, SILENT), (5, A.ACTIVE, group_view())], 5, 0),
        ([(0, A.ACTIVE, group_view()), (2, A.ACTIVE, UNKNOWN), (5, A.ACTIVE, group_view())], 3, 0),
        ([(0, A.ACTIVE, group_view()), (2, A.ENDING, group_view()), (5, A.ENDING, group_view())], 3, 0),
        ([(0, A.ACTIVE, group_view()), (2, A.ACTIVE, ABSENT), (5, A.ACTIVE, ABSENT)], 5, 3),
        ([(0, A.ACTIVE, ABSENT), (2, A.ACTIVE, UNKNOWN), (5, A.ACTIVE, ABSENT)], 3, 0),
        ([(0, A.ACTIVE, ABSENT), (2, A.REMOVING, ABSENT), (5, A.REMOVING, ABSENT)], 3, 5),
        ([(0, A.ENDING, ABSENT), (HOUR, A.ENDING, ABSENT)], MAX_COUNTED_GAP_S, MAX_COUNTED_GAP_S),
    ],
    ids=[
        "a new server",
        "silence counts",
        "Ray was away",
        "a new attempt state starts at zero",
        "absence counts from its first poll",
        "an outage of Ray resets the absence",
        "absence outlasts a new attempt state",
        "a long gap between polls is capped",
    ],
)  # fmt: skip
def test_only_observed_time_counts_toward_a_state_or_an_absence(
    polls: list[tuple[float, A, GroupView]], in_state_s: float, absent_s: float
) -> None:
    now = 0.0
    watch = GroupStopwatch(lambda: now)
    for now, state, view in polls:  # noqa: B007
        timed = watch.time({KEY: view}, {KEY[0]: attempt(state)})[KEY]
    assert (timed.in_state_s, timed.absence.for_s if timed.absence else 0) == (in_state_s, absent_s)
