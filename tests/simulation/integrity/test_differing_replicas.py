"""A flipped bit is repaired once, whatever else fails meanwhile, and never reaches a checkpoint."""

from __future__ import annotations

import pytest

from tests.simulation.checks import Violation
from tests.simulation.driver import Run
from tests.simulation.scenarios import run as run  # a fixture
from tests.simulation.scenarios import training, trains_again, until
from workers.policy.model.replica_state import ReplicaState

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("fault", ["rank", "agent", "coordinator"])
def test_a_flipped_bit_is_repaired_despite_another_fault(run: Run, fault: str) -> None:
    group = training(run, nodes=3)
    group.bit_flips(1)
    until(run, lambda: group.group.replicas.difference)
    step = group.group.replicas.difference.step
    if fault == "rank":
        group.rank_fails("kill", run.clock.at)
    else:
        (group.agent_dies if fault == "agent" else group.coordinator_dies)(run.clock.at, 2.0)
    until(run, lambda: group.group.checkpoint_step >= step)
    assert (group.agents[1].flipped_at, group.group.replicas) == (None, ReplicaState())
    assert [i.blamed_node for i in group.group.history.incidents if i.cause == "replicas_differ"] == [group.agents[1].node_id]


@pytest.mark.parametrize("fault", ["rank", "agent"])
def test_no_restart_restores_a_drift(run: Run, fault: str) -> None:
    group = training(run, nodes=2)
    agent = group.agents[1]
    until(run, lambda: agent.snapshot > max(agent.digests))
    agent.drifts, agent.flipped_at = True, agent.snapshot
    if fault == "rank":
        group.rank_fails("kill", run.clock.at)
    else:
        group.agent_dies(run.clock.at, 2.0)
    trains_again(run, group)
    assert (group.group.generation.number, agent.flipped_at) == (1, None)


def test_a_difference_that_returns_trains_on_and_the_agreeing_checkpoint_stays(run: Run) -> None:
    group = training(run, nodes=2)
    agreeing = group.group.checkpoint_step
    group.bit_flips(1)
    trains_again(run, group)
    group.bit_flips(1)
    until(run, lambda: len(group.group.inventory.checkpoints) > 8)
    assert (group.group.generation.number, group.group.replicas.blames_script) == (1, True)
    assert agreeing in [found.step for found in group.storage.found(group.spec.job_id)]


def test_the_checker_finds_a_mixture(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("workers.policy.integrity.replicas.judge_digests", lambda *_: None)
    training(run, nodes=2).bit_flips(1)
    with pytest.raises(Violation, match="never mixes replicas"):
        until(run, lambda: False)
