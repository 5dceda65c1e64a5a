"""How long a server has seen a group in its state. Only time in which the server polled and Ray answered counts."""

from __future__ import annotations

import pytest

from orchestrator.jobs.model.entities import GroupView
from orchestrator.jobs.model.states import AttemptState as A
from orchestrator.jobs.service.observer import MAX_COUNTED_GAP_S, GroupStopwatch
from tests.orchestrator.make import ABSENT, SILENT, UNKNOWN, attempt, seen

KEY = ("job-aaaaaaaaaaaa", 1)
HOUR = 3600.0


@pytest.mark.parametrize(
    ("looks", "in_state_s", "absent_s"),
    [
        ([(0, A.ACTIVE, seen())], 0, 0),
        ([(0, A.ACTIVE, seen()), (2, A.ACTIVE, SILENT), (5, A.ACTIVE, seen())], 5, 0),
        ([(0, A.ACTIVE, seen()), (2, A.ACTIVE, UNKNOWN), (5, A.ACTIVE, seen())], 3, 0),
        ([(0, A.ACTIVE, seen()), (2, A.ENDING, seen()), (5, A.ENDING, seen())], 3, 0),
        ([(0, A.ACTIVE, seen()), (2, A.ACTIVE, ABSENT), (5, A.ACTIVE, ABSENT)], 5, 3),
        ([(0, A.ACTIVE, ABSENT), (2, A.ACTIVE, UNKNOWN), (5, A.ACTIVE, ABSENT)], 3, 0),
        ([(0, A.ACTIVE, ABSENT), (2, A.REMOVING, ABSENT), (5, A.REMOVING, ABSENT)], 3, 5),
        ([(0, A.ENDING, ABSENT), (HOUR, A.ENDING, ABSENT)], MAX_COUNTED_GAP_S, MAX_COUNTED_GAP_S),
    ],
    ids=[
        "a new server", "silence counts", "Ray was away", "asked to end", "gone", "gone, says Ray again", "gone and being removed", "slept",
    ],
)  # fmt: skip
def test_what_counts(looks: list[tuple[float, A, GroupView]], in_state_s: float, absent_s: float) -> None:
    now = 0.0
    watch = GroupStopwatch(lambda: now)
    for now, state, view in looks:  # noqa: B007
        timed = watch.time({KEY: view}, {KEY[0]: attempt(state)})[KEY]
    assert (timed.in_state_s, timed.absence.for_s if timed.absence else 0) == (in_state_s, absent_s)
