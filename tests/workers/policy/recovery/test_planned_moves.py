"""A job that repeats lost steps can still give up its nodes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.workers.make import NOW, TRAINS, idle, rank
from workers.contract.messages import Vacate
from workers.policy.model.states import Pausing
from workers.policy.preemption import must_vacate
from workers.policy.recovery.planned_moves import plan_move


@pytest.mark.parametrize(("repeating_s", "pauses"), [(10, False), (100, True)])
def test_a_preemption_waits_only_briefly_for_repeated_steps(repeating_s: float, pauses: bool) -> None:
    ranks = tuple(rank(number, first_step_at=NOW - repeating_s, new_step_at=None) for number in range(2))
    repeating = replace(TRAINS.with_generation(has_progressed=False), ranks=ranks)
    repeating = repeating.with_membership(vacate=Vacate("a job needs the nodes", whole=True), last_trained_size=2)
    after, move = plan_move(repeating, idle(), ranks, NOW)
    assert isinstance(move, Pausing) == pauses
    assert must_vacate(after) == pauses
