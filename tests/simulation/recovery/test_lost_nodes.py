"""One fault is recovered from memory. Several at once cost at most the steps since the checkpoint."""

import pytest

from tests.simulation.driver import Run
from tests.simulation.scenarios import (
    best_step,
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


@pytest.mark.parametrize("script", ["replicated", "sharded"])
@pytest.mark.parametrize("fault", ["kill", "hang", "agent", "memory", "power", "network"])
def test_one_fault_is_one_incident_and_costs_at_most_a_step(run: Run, script: str, fault: str) -> None:
    group, now = start_training(run, script, nodes=3), run.clock.now()
    match fault:
        case "agent":
            group.agents[1].dies(now, back_in=2.0)
        case "memory":
            group.agents[1].vanishes(now)
            group.rank_fails("kill", now)
        case "power":
            run.cluster.down.add("node1")
        case "network":
            run.cluster.unplugged["node1"] = now
        case _:
            group.rank_fails(fault, now)
    assert recovers(run, within_s=60)
    assert [each.restored_from for each in incidents(run)] == ["memory" if fault in ("kill", "hang", "agent") else "peer"]
    assert lost_steps(run) <= 1


@pytest.mark.parametrize("spare_nodes", [0, 1])
def test_a_job_whose_only_node_dies_goes_back_to_its_checkpoint(run: Run, spare_nodes: int) -> None:
    start_training(run, nodes=1, spare_nodes=spare_nodes)
    stored = stored_step(run)
    run.cluster.down.add("node0")
    wait_for_recovery(run)
    (incident,) = incidents(run)
    assert (incident.restored_from, incident.resumed_step) == ("storage", stored)
    assert incident.lost_steps == lost_steps(run) > 0
    assert job(run).attempt == (1 if spare_nodes else 2)


@pytest.mark.parametrize("spare_nodes", [0, 1])
def test_a_job_on_one_node_takes_its_state_along_from_a_dead_gpu(run: Run, spare_nodes: int) -> None:
    run.cluster.labels = {node: {"gpu_type": "H100"} for node in run.cluster.node_ids}
    run.watch_health()
    start_training(run, nodes=1, spare_nodes=spare_nodes, gpus_per_node=4)
    run.cluster.flaws["node0"] = "dead gpu"
    run.monitors.xid("node0")
    wait_for_recovery(run)
    assert rank_starts(run)[-1].source == "peer"
    assert lost_steps(run) <= 1


def test_a_lost_coordinator_restarts_no_rank(run: Run) -> None:
    start_training(run, nodes=2).coordinator.dies(run.clock.now(), back_in=5)
    wait_until(run, lambda: job(run).checkpoint_step >= 60)
    assert len(rank_starts(run)) == 1


def test_spares_replace_all_nodes_of_a_job_within_its_attempt(run: Run) -> None:
    start_training(run, nodes=2, spare_nodes=2)
    run.cluster.down |= {"node0", "node1"}
    assert recovers(run, within_s=60)
    assert job(run).attempt == 1


def test_a_lost_attempt_frees_its_memory_while_the_job_waits(run: Run) -> None:
    run.cluster.vanish(start_training(run, nodes=2).key)
    run.cluster.cordoned = set(run.cluster.node_ids)
    assert run.cluster.leftovers.folders
    assert run.wait(30, lambda: not run.cluster.leftovers.folders)


@pytest.mark.parametrize("after_s", [10, 50])
def test_an_agent_may_restart_while_its_node_prepares_the_job(run: Run, after_s: float) -> None:
    submit(run, nodes=2)
    wait_until(run, lambda: held_nodes(run))
    (group,) = run.cluster.groups.values()
    for agent in group.agents:
        agent.ready_at = run.clock.now() + 70
    run.wait(after_s)
    group.agents[1].dies(run.clock.now(), back_in=2.0)
    wait_until(run, lambda: best_step(run))
    assert job(run).attempt == 1


@pytest.mark.parametrize("fault", ["head", "head and node", pytest.param("switch", marks=pytest.mark.slow)])
def test_a_job_that_loses_everything_continues_from_its_checkpoint(run: Run, fault: str) -> None:
    group, stored = start_training(run, "sharded", nodes=3), stored_step(run)
    if fault == "switch":
        run.cluster.unplugged = dict.fromkeys(run.cluster.node_ids, run.clock.now())
        run.wait(3600)
    else:
        run.cluster.vanish(group.key)
    run.cluster.down = {"node0"} if fault == "head and node" else set()
    wait_for_recovery(run)
    assert rank_starts(run)[-1].source == "storage"
    assert rank_starts(run)[-1].step >= stored
    assert sum(each.lost_steps for each in incidents(run)) == lost_steps(run)
