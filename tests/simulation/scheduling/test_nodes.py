"""Server and coordinators together replace nodes: who gets a free node, and what it costs."""

from __future__ import annotations

import pytest

from orchestrator.core.model.states import JobState
from tests.simulation.driver import Run
from tests.simulation.group import CHECKPOINT_EVERY
from tests.simulation.scenarios import run as run  # a fixture
from tests.simulation.scenarios import submit, training, trains_again, until


@pytest.mark.slow
@pytest.mark.parametrize("script", ["replicated", "sharded"])
def test_a_lost_node_is_replaced_from_memory(run: Run, script: str) -> None:
    group = training(run, script, nodes=3)
    run.cluster.unplugged["node1"] = run.clock.now()
    trains_again(run, group)
    (incident,) = group.group.history.incidents
    assert (incident.blamed_node, incident.restored_from) == ("node1", "peer")
    assert incident.resumed_step + incident.verification_steps == incident.last_step
    until(run, lambda: [place.node_id for place in run.store.attempts(group.key[0])[0].nodes] == ["node0", "node2", "node3"])


def test_two_lost_nodes_of_one_parity_group_send_the_job_back_to_storage(run: Run) -> None:
    group = training(run, "sharded", nodes=3)
    for agent in group.agents[1:]:
        agent.loses_memory()
        agent.dies(run.clock.now(), back_in=1.0)
    trains_again(run, group)
    assert (group.group.history.incidents[-1].restored_from, group.group.history.incidents[-1].resumed_step) == (
        "storage",
        CHECKPOINT_EVERY,
    )
    assert any("Two nodes of one parity group were lost" in event.message for event in group.group.event_log.events)


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_drain_loses_no_step_of_sharded_state_either(run: Run, nodes: int) -> None:
    group = training(run, "sharded", nodes=nodes)
    run.cluster.draining = {"node0", "node1"}
    trains_again(run, group)
    moves = [event.message for event in group.group.event_log.events if event.message.startswith("training continues after")]
    assert [message.partition(", ")[2] for message in moves] == ["from peer; 0 steps lost"]
    assert not run.cluster.draining & {agent.node_id for agent in group.reserved}


def test_a_node_that_comes_back_in_time_keeps_its_place(run: Run) -> None:
    group = training(run, "sharded", nodes=4)
    run.cluster.unplugged["node1"] = run.clock.now()
    until(run, lambda: "waiting for a free node" in run.job(run.jobs[0]).message)
    run.cluster.unplugged.clear()
    trains_again(run, group)
    assert [(i.action, i.restored_from, i.lost_steps) for i in group.group.history.incidents] == [("restart_in_place", "memory", 0)]


@pytest.mark.slow
def test_a_replacement_comes_before_an_older_jobs_spare_and_the_queue(run: Run) -> None:
    run.cluster.down = {"node3"}
    submit(run, nodes=1, spare_nodes=1)
    group = training(run, nodes=2)
    submit(run, nodes=1)
    run.cluster.down.add("node2")
    until(run, lambda: group.group.membership.lost)
    run.cluster.down.remove("node3")
    trains_again(run, group)
    assert [place.node_id for place in group.group.spec.nodes] == ["node1", "node3"]
    assert run.job(run.jobs[2]).state is JobState.PENDING


@pytest.mark.slow
def test_two_jobs_that_each_lost_a_node_do_not_wait_for_each_other_forever(run: Run) -> None:
    groups = [training(run, nodes=2), training(run, nodes=2)]
    run.cluster.down = {"node0", "node2"}
    until(run, lambda: all(group.group.membership.lost for group in groups))
    until(run, lambda: {run.job(job_id).state for job_id in run.jobs} == {JobState.RUNNING, JobState.PENDING})


@pytest.mark.slow
def test_a_job_saves_before_it_shrinks_for_a_drain(run: Run) -> None:
    group = training(run, "elastic", nodes=4, min_nodes=1)
    run.cluster.draining = {"node1"}
    trains_again(run, group)
    assert (group.group.spec.active_indexes, group.group.checkpoint_step) == ((0, 2, 3), group.group.restore.step)


@pytest.mark.slow
@pytest.mark.parametrize(("priority", "gets_it"), [(50, True), (49, False)])
def test_an_idle_spare_goes_to_a_job_that_lacks_a_node(run: Run, priority: int, gets_it: bool) -> None:
    owner, group = training(run, nodes=1, spare_nodes=1), training(run, nodes=2, priority=priority)
    run.cluster.down = {"node3"}
    until(run, lambda: group.group.generation.number > 0 or group.group.result.outcome)
    assert (group.group.result.outcome is None, not owner.group.membership.spares) == (gets_it, gets_it)


def test_a_cordoned_spare_is_exchanged(run: Run) -> None:
    group = training(run, nodes=1, spare_nodes=1)
    run.cluster.cordoned = {"node0", "node1"}
    until(run, lambda: [agent.node_id for agent in group.reserved] == ["node0", "node2"])


@pytest.mark.slow
def test_a_spare_waits_for_a_job_with_a_higher_priority(run: Run) -> None:
    training(run, nodes=1, preemptible=False)
    submit(run, nodes=4, priority=90)
    assert not training(run, nodes=1, spare_nodes=1, preemptible=True).group.membership.spares
