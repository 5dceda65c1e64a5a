"""A free node gets ready for a running job, and neither that job nor any other pays for it."""

import math
from typing import Any

import pytest

from orchestrator.jobs.model.states import JobState
from tests.simulation.agents import SimAgent
from tests.simulation.driver import ENDLESS, Run
from tests.simulation.scenarios import active_node_ids, best_step, held_nodes, job, rank_starts, recovers, submit, wait_until, with_nodes
from tests.simulation.scenarios import run as run  # a fixture


def train(run: Run, priority: int = 50, framework: str = "pytorch", **resources: Any) -> None:
    """Submit a job, and let it train for long enough to get a reserve."""
    spec = {"name": f"job {len(run.jobs)}", "framework": framework, "command": ["train", str(ENDLESS)], "priority": priority}
    run.submit(spec | {"resources": {"cpus_per_node": 4} | resources})
    wait_until(run, lambda: best_step(run, -1))
    run.wait(40)


def reserves(run: Run, number: int = 0) -> list[SimAgent]:
    return [agent for agent in run.cluster.groups[run.jobs[number], 1].running if agent.is_reserve]


def reserve_nodes(run: Run, number: int = 0) -> list[str]:
    return [agent.node_id for agent in reserves(run, number)]


@pytest.mark.parametrize("nodes", [1, 2])
def test_the_agent_of_the_reserve_replaces_a_lost_node(run: Run, nodes: int) -> None:
    train(run, nodes=nodes)
    (reserve,) = reserves(run)
    run.cluster.down.add("node0")
    assert recovers(run, within_s=90)
    assert reserve.living
    assert job(run).attempt == 1
    assert run.wait(30, lambda: reserve_nodes(run) == ["node2"])


@pytest.mark.parametrize("call", ["lost", "late", "twice"])
def test_a_reserve_takes_over_whatever_happens_to_its_grant(run: Run, call: str) -> None:
    train(run, nodes=2)
    (reserve,) = reserves(run)
    run.cluster.calls = call
    run.cluster.down.add("node0")
    assert recovers(run, within_s=60)
    assert reserve.living


def test_a_reserve_is_neither_held_nor_billed(run: Run) -> None:
    train(run, nodes=2)
    (attempt,) = run.store.attempts(run.jobs[0])
    assert reserve_nodes(run) == ["node3"]
    assert held_nodes(run) == [place.node_id for place in attempt.nodes] == ["node0", "node1"]
    assert not attempt.meter.extra


@with_nodes(3)
def test_another_job_gets_the_node_of_a_reserve_at_once(run: Run) -> None:
    train(run, nodes=2)
    submit(run, nodes=1, priority=10)
    assert run.wait(3, lambda: held_nodes(run, 1) == ["node2"] and not reserves(run))
    assert len(rank_starts(run)) == 1


@with_nodes(3)
def test_the_only_free_node_serves_the_more_important_job(run: Run) -> None:
    train(run, nodes=1)
    train(run, nodes=1, priority=70)
    assert (reserve_nodes(run, 0), reserve_nodes(run, 1)) == ([], ["node2"])


@pytest.mark.parametrize("fault", ["cordon", "power", "network", "never ready", "shutdown"])
def test_a_job_does_not_notice_that_its_reserve_is_replaced(run: Run, fault: str) -> None:
    train(run, nodes=2)
    match fault:
        case "cordon":
            run.cluster.cordoned.add("node3")
        case "power":
            run.cluster.down.add("node3")
        case "network":
            run.cluster.unplugged["node3"] = run.clock.now()
        case "never ready":
            reserves(run)[0].ready_at = math.inf
            run.wait(job(run).spec.timeouts.start_s)
        case "shutdown":
            run.cluster.terminate("node3")
    run.wait(200)
    assert reserve_nodes(run) == ["node2"]
    assert len(rank_starts(run)) == 1
    assert not [event for event in run.store.events(run.jobs[0], 1000, None)[0] if "node3" in event.message]


@with_nodes(3)
def test_a_node_that_failed_as_a_reserve_may_still_replace_a_lost_one(run: Run) -> None:
    train(run, nodes=2)
    reserves(run)[0].ready_at = math.inf
    wait_until(run, lambda: not reserves(run), job(run).spec.timeouts.start_s + 60)
    run.cluster.down.add("node0")
    assert recovers(run, within_s=30)
    assert active_node_ids(run) == ["node1", "node2"]


def test_a_job_ends_without_its_silent_reserve(run: Run) -> None:
    train(run, nodes=2)
    run.cluster.unplugged["node3"] = run.clock.now()
    run.service.cancel(run.jobs[0], 0.0)
    assert run.wait(15, lambda: job(run).state is JobState.CANCELLED)


@pytest.mark.parametrize(
    ("spec", "count"),
    [({"gpus_per_node": 4}, 1), ({"gpus_per_node": 2}, 0), ({"spare_nodes": 1}, 0), ({"framework": "plain"}, 0)],
    ids=["all GPUs", "some GPUs", "a spare", "nothing to import"],
)
def test_only_a_job_with_whole_nodes_imports_and_no_spare_gets_a_reserve(run: Run, spec: dict[str, Any], count: int) -> None:
    run.cluster.labels = {node: {"gpu_type": "H100"} for node in run.cluster.node_ids}
    train(run, nodes=1, **spec)
    assert len(reserves(run)) == count
