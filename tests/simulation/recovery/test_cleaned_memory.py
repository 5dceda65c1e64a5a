"""A cleaned /dev/shm restarts no rank, and costs steps only if a failure comes before the next one."""

from __future__ import annotations

import pytest

from tests.simulation.driver import Run
from tests.simulation.scenarios import run as run  # a fixture
from tests.simulation.scenarios import training, trains_again, until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("is_repaired", [True, False])
def test_a_node_is_lost_after_a_cleaning(run: Run, is_repaired: bool) -> None:
    group = training(run, "sharded", nodes=3)
    for agent in group.agents:
        agent.gets_cleaned()
    if is_repaired:
        until(run, lambda: all(agent.parity for agent in group.agents))
    unsaved = group.ranks[0].step - group.group.checkpoint_step
    run.cluster.down.add(group.agents[1].node_id)
    trains_again(run, group)
    assert unsaved > 0
    assert [incident.lost_steps for incident in group.group.history.incidents] == [0 if is_repaired else unsaved]
