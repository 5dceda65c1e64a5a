"""Nodes die or go bad under a running job. It continues in the same attempt, from the memory of the other nodes."""

import pytest

from tests.cluster.conftest import ROUND_STEPS, Server, kill, wait_for
from tests.cluster.disturbing import kill_nodes_of
from tests.cluster.inspecting import raylet_of
from tests.cluster.moving import (
    assert_node_replaced,
    expected_loss_curve,
    finish_and_check_samples,
    finish_and_check_weights,
    loss_curve,
    node_of,
    start_movable_job,
    wait_event,
)

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


@pytest.mark.parametrize("flaw", ["flaky", "slow"])
def test_the_only_job_leaves_a_bad_node(server: Server, flaw: str) -> None:
    job = start_movable_job(server, {"nodes": 2}, restart={"max_infrastructure": 1000})  # it crashes for as long as the new node warms up
    bad = node_of(job, 1)
    (job.home / "work" / f"{flaw}-1").touch()
    wait_event(job, "NodesChanged", f"Moved from {bad['name']}", limit_s=240)
    assert len(job.messages("NodesChanged", "tries another node")) == 1
    assert all((incident["lost_steps"] or 0) <= ROUND_STEPS for incident in job.items("incidents"))
    finish_and_check_samples(job)


def test_a_free_node_takes_over_also_under_a_new_coordinator(server: Server) -> None:
    job = start_movable_job(server, {"nodes": 2, "processes_per_node": 2})
    lost, recorded = node_of(job, 0)["id"], wait_for("a curve", lambda: loss_curve(job))
    kill(raylet_of(job.pid(0)))  # the metrics of its last second die with rank 0's node
    assert_node_replaced(job, 1, lost)
    resumed = job.get()["step"] + 1
    wait_for("the lost node is released", lambda: [node["index"] for node in job.items("attempts")[0]["nodes"]] == [1, 2])

    kill(*job.actors("Coordinator"))
    wait_event(job, "Notice", "leads the job")
    lost = node_of(job, 2)["id"]
    kill_nodes_of(job, 2)
    assert_node_replaced(job, 2, lost)

    kill(*job.actors("Coordinator"))  # none of the nodes with which it was created is left
    wait_event(job, "Notice", "leads the job", 2)
    finish_and_check_weights(job)
    points, last = loss_curve(job), job.get()["step"]
    assert points == sorted(set(points))
    assert {*recorded, *expected_loss_curve(resumed, last)} <= {*points} <= {*expected_loss_curve(1, last)}
    job.assert_nothing_left()
