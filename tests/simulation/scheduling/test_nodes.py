"""Server and coordinators together replace nodes: who gets a free node, and what it costs."""

import pytest

from orchestrator.jobs.model.states import JobState
from tests.simulation.driver import ENDLESS, Run
from tests.simulation.group import CHECKPOINT_EVERY
from tests.simulation.scenarios import (
    active_node_ids,
    held_nodes,
    incidents,
    job,
    lost_steps,
    rank_starts,
    recovers,
    start_training,
    stored_step,
    submit,
    wait_for_recovery,
    wait_until,
)
from tests.simulation.scenarios import run as run  # a fixture


def test_two_lost_nodes_of_one_parity_group_send_the_job_back_to_storage(run: Run) -> None:
    group = start_training(run, "sharded", nodes=3)
    for agent in group.agents[1:]:
        agent.loses_memory()
        agent.dies(run.clock.now(), back_in=1.0)
    wait_for_recovery(run)
    assert incidents(run)[-1].restored_from == "storage"
    assert incidents(run)[-1].resumed_step == CHECKPOINT_EVERY


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_drain_loses_no_step_of_sharded_state_either(run: Run, nodes: int) -> None:
    start_training(run, "sharded", nodes=nodes)
    run.cluster.draining = {"node0", "node1"}
    wait_for_recovery(run)
    assert [start.source for start in rank_starts(run)[1:]] == ["peer"]
    assert lost_steps(run) == 0
    assert run.cluster.draining.isdisjoint(held_nodes(run))


def test_a_node_that_comes_back_in_time_keeps_its_place(run: Run) -> None:
    start_training(run, "sharded", nodes=4)
    run.cluster.unplugged["node1"] = run.clock.now()
    run.wait(12)
    run.cluster.unplugged.clear()
    wait_for_recovery(run)
    assert [(i.action, i.restored_from, i.lost_steps) for i in incidents(run)] == [("restart_in_place", "memory", 1)]


@pytest.mark.slow
def test_a_replacement_comes_before_an_older_jobs_spare_and_the_queue(run: Run) -> None:
    run.cluster.down = {"node3"}
    submit(run, nodes=1, spare_nodes=1)
    group = start_training(run, nodes=2)
    submit(run, nodes=1)
    run.cluster.down.add("node2")
    wait_until(run, lambda: group.report.nodes.missing)
    run.cluster.down.remove("node3")
    wait_for_recovery(run, 1)
    assert active_node_ids(run, 1) == ["node1", "node3"]
    assert run.job(run.jobs[2]).state is JobState.PENDING


@pytest.mark.exhaustive
def test_two_jobs_that_each_lost_a_node_do_not_wait_for_each_other_forever(run: Run) -> None:
    groups = [start_training(run, nodes=2), start_training(run, nodes=2)]
    run.cluster.down = {"node0", "node2"}
    wait_until(run, lambda: all(group.report.nodes.missing for group in groups))
    wait_until(run, lambda: {run.job(job_id).state for job_id in run.jobs} == {JobState.RUNNING, JobState.PENDING}, 1200)


@pytest.mark.slow
def test_a_job_saves_before_it_shrinks_for_a_drain(run: Run) -> None:
    start_training(run, "elastic", nodes=4, min_nodes=1)
    run.cluster.draining = {"node1"}
    wait_for_recovery(run)
    assert active_node_ids(run) == ["node0", "node2", "node3"]
    assert stored_step(run) == rank_starts(run)[-1].step


def submit_trainer(run: Run) -> None:
    resources = {"cpus_per_node": 4, "nodes": 4, "min_nodes": 1}
    run.submit({"name": "trainer", "framework": "lightning", "command": ["train", str(ENDLESS), "elastic"], "resources": resources})
    wait_until(run, lambda: job(run, -1).step)


@pytest.mark.slow
def test_a_trainer_shrinks_to_a_size_that_divides_its_nodes_and_grows_back(run: Run) -> None:
    submit_trainer(run)
    run.cluster.draining = {"node1"}
    wait_for_recovery(run)
    assert len(active_node_ids(run)) == 2
    known = len(rank_starts(run))
    assert not run.wait(120, lambda: len(rank_starts(run)) > known)  # the third node changes nothing
    run.cluster.draining = set()
    wait_for_recovery(run)
    assert len(active_node_ids(run)) == 4


@pytest.mark.slow
def test_a_trainer_starts_at_a_size_that_divides_its_nodes(run: Run) -> None:
    start_training(run, nodes=1, preemptible=False)
    submit_trainer(run)
    assert (len(active_node_ids(run, 1)), job(run, 1).attempt) == (2, 1)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("priority", "gets_it"), [(50, True), (49, False)])
def test_an_idle_spare_goes_to_a_job_that_lacks_a_node(run: Run, priority: int, gets_it: bool) -> None:
    start_training(run, nodes=1, spare_nodes=1)
    start_training(run, nodes=2, priority=priority)
    run.cluster.down = {"node3"}
    assert recovers(run, 1) == gets_it
    assert held_nodes(run) == (["node0"] if gets_it else ["node0", "node1"])


def test_a_cordoned_spare_is_exchanged(run: Run) -> None:
    start_training(run, nodes=1, spare_nodes=1)
    run.cluster.cordoned = {"node0", "node1"}
    wait_until(run, lambda: held_nodes(run) == ["node0", "node2"])


@pytest.mark.slow
def test_a_spare_waits_for_a_job_with_a_higher_priority(run: Run) -> None:
    start_training(run, nodes=1, preemptible=False)
    submit(run, nodes=4, priority=90)
    start_training(run, nodes=1, spare_nodes=1, preemptible=True)
    assert len(held_nodes(run, 2)) == 1
