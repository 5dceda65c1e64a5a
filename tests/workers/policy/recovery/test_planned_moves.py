"""With rare snapshots, ranks must get the chance to save their step before they stop."""

from dataclasses import replace

import pytest

from keepstep.protocol.report import RankPhase
from tests.workers.make import GENERATION, NOW, TRAINS, idle, rank
from workers.contract.group_spec import grace_period
from workers.contract.messages import Vacate
from workers.policy.endings import must_vacate
from workers.policy.model.actions import SaveCheckpoint
from workers.policy.model.observation import NodeShutdown
from workers.policy.model.states import Pausing
from workers.policy.recovery.planned_moves import plan_move


@pytest.mark.parametrize(("repeating_s", "pauses"), [(10, False), (100, True)])
def test_a_preemption_waits_only_briefly_for_repeated_steps(repeating_s: float, pauses: bool) -> None:
    ranks = tuple(rank(number, first_step_at=NOW - repeating_s, new_step_at=None) for number in range(2))
    repeating = replace(TRAINS.with_generation(has_progressed=False), ranks=ranks)
    repeating = repeating.with_membership(vacate=Vacate("a job needs the nodes", whole=True), last_trained_size=2)
    after, move = plan_move(repeating, idle(), ranks, NOW)
    assert isinstance(move, Pausing) == pauses
    assert must_vacate(after) == pauses


@pytest.mark.parametrize(("shuts_down", "pauses"), [(False, False), (True, True)])
def test_only_a_shutdown_pauses_the_ranks_during_a_write(shuts_down: bool, pauses: bool) -> None:
    leaving = TRAINS.with_membership(vacate=Vacate("the node goes", whole=True, urgent=True))
    shutdowns = {TRAINS.spec.nodes[0].node_id: NodeShutdown(since=NOW, deadline=NOW + 300, is_head=False)} if shuts_down else {}
    seen = idle(tasks=frozenset({SaveCheckpoint(GENERATION, 10)}), shutdowns=shutdowns)
    _, move = plan_move(leaving, seen, (rank(0), rank(1)), NOW)
    assert isinstance(move, Pausing) == pauses


@pytest.mark.parametrize(("restored_at", "grace_s"), [(NOW, 922), (None, 30)])
def test_a_job_with_snapshots_may_finish_its_evaluation(restored_at: float | None, grace_s: float) -> None:
    assert grace_period("auto", [rank(0, phase=RankPhase.EVAL, longest_pause=900.0, restored_at=restored_at)]) == grace_s
