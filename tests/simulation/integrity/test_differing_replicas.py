"""A flipped bit is repaired once, whatever else fails meanwhile, and never reaches a checkpoint."""

import pytest

from orchestrator.jobs.model.states import JobState
from tests.simulation.driver import Run
from tests.simulation.group import CHECKPOINT_EVERY
from tests.simulation.scenarios import (
    best_step,
    incidents,
    job,
    rank_starts,
    start_training,
    stored_step,
    wait_until,
    with_nodes,
)
from tests.simulation.scenarios import run as run  # a fixture

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("fault", ["rank", "agent", "coordinator"])
def test_a_flipped_bit_is_repaired_despite_another_fault(run: Run, fault: str) -> None:
    group, flipped_at = start_training(run, nodes=3), best_step(run) + 1
    group.bit_flips(1)
    wait_until(run, lambda: best_step(run) >= 2 * CHECKPOINT_EVERY)
    group.process_dies(fault, run.clock.now())
    wait_until(run, lambda: stored_step(run) >= flipped_at)
    assert min(start.step for start in rank_starts(run)[1:]) < flipped_at
    assert [each.blamed_node for each in incidents(run) if each.cause == "replicas_differ"] == ["node1"]


@pytest.mark.parametrize("spare_nodes", [0, 1], ids=["a reserve", "a spare"])
def test_the_rollback_starts_without_the_node_of_an_outlier(run: Run, spare_nodes: int) -> None:
    start_training(run, nodes=3, spare_nodes=spare_nodes).bit_flips(1)
    wait_until(run, lambda: len(rank_starts(run)) == 2)
    assert "node1" not in rank_starts(run)[1].nodes


@with_nodes(3)
def test_the_wait_for_another_node_is_explained(run: Run) -> None:
    start_training(run, nodes=3).bit_flips(1)
    assert run.wait(300, lambda: "the one whose replica differed" in job(run).message)


@with_nodes(3)
def test_replicas_that_differ_again_suspend_the_job(run: Run) -> None:
    group = start_training(run, nodes=3)
    group.bit_flips(1)
    wait_until(run, lambda: len(rank_starts(run)) == 2)
    group.bit_flips(1)
    wait_until(run, lambda: job(run).state is JobState.SUSPENDED)
    assert job(run).reason == "NeedsAction"
    assert "Check node node1" in job(run).message


def test_the_agreeing_checkpoint_stays_if_the_difference_returns(run: Run) -> None:
    group, agreeing = start_training(run, nodes=2), stored_step(run)
    group.bit_flips(1)
    wait_until(run, lambda: len(rank_starts(run)) == 2)
    group.bit_flips(1)
    run.wait(600)
    assert agreeing in [found.step for found in run.cluster.storage.found(run.jobs[0])]
