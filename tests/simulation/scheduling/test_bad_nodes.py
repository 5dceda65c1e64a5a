"""Server and coordinator together move a job off a node that is slow or keeps failing."""

from __future__ import annotations

import pytest

from orchestrator.loop.node_pass import NodePass
from tests.simulation.driver import Run
from tests.simulation.scenarios import run as run  # a fixture
from tests.simulation.scenarios import training, trains_again, until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("nodes", "where", "flaw"), [(1, "node0", "crash"), (2, "node1", "slow"), (2, 1, "crash")])
def test_the_move_shows_whether_node_or_rank_has_the_flaw(run: Run, nodes: int, where: str | int, flaw: str) -> None:
    run.servers = [run.new_server(which, NodePass(run.store.nodes, None, run.clock, run.wake)) for which in range(2)]
    group = training(run, "sharded", nodes=nodes)
    group.rate = 1  # each step gets a snapshot
    run.cluster.flaws[where] = flaw
    until(run, lambda: run.job(run.jobs[0]).turn.node_history.results)
    run.turn()
    records = run.store.nodes.records()
    assert [name for name, record in records.items() if record.suspicion] == [name for name in records if name == where]
    assert not any(record.cordon for record in records.values())
    assert (len(group.everyone), len(group.reserved)) == (nodes + 1, nodes)
    restores = [event.message for event in group.group.event_log.events if event.message.startswith("training continues after")]
    assert restores or any(incident.action == "replace_node" for incident in group.group.history.incidents)
    assert not any(incident.lost_steps for incident in group.group.history.incidents)
    assert not any(event.reason == "WorkSkipped" for event in group.group.event_log.events)
    assert all("; 0 steps lost" in message for message in restores)


def test_without_a_free_node_the_job_trains_on_and_disturbs_no_other(run: Run) -> None:
    group = training(run, "elastic", nodes=2, min_nodes=1, priority=90)
    other = training(run, nodes=2, preemptible=True)
    run.cluster.flaws["node1"] = "slow"
    until(run, lambda: group.group.membership.suspect_index == 1)
    group.coordinator_dies(asked_at := run.clock.now(), back_in=1, forgets=True)
    until(run, lambda: run.clock.now() > asked_at + 40)
    assert (group.group.generation.number, other.group.generation.number, run.job(run.jobs[0]).turn.claim) == (0, 0, None)
    run.service.cancel(run.jobs[1], 0.0)
    trains_again(run, group)
    assert [agent.node_id for agent in group.agents] == ["node0", "node2"]
