"""Nodes die or are drained under a running job. It continues in the same attempt, from the memory of the other nodes."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

import workers.health
from tests.cluster.conftest import ROUND_STEPS, Server, kill, wait_for
from tests.cluster.disturbing import kill_everything, order
from tests.cluster.inspecting import raylet_of
from tests.cluster.moving import assert_replaced, assert_undisturbed, curve, expected, finish, moving, node_of, wait_event

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


@pytest.mark.parametrize("flaw", ["flaky", "slow"])
def test_the_only_job_leaves_a_bad_node(server: Server, flaw: str) -> None:
    job = moving(server, {"nodes": 2}, restart={"max_infrastructure": 1000})  # it crashes for as long as the new node warms up
    bad = node_of(job, 1)
    (job.home / "work" / f"{flaw}-1").touch()
    wait_event(job, "NodesChanged", f"Moved from {bad['name']}", limit_s=240)
    assert len(job.messages("NodesChanged", "tries another node")) == 1
    assert all((incident["lost_steps"] or 0) <= ROUND_STEPS for incident in job.items("incidents"))
    finish(job)


def test_a_free_node_takes_over_also_under_a_new_coordinator(server: Server) -> None:
    job = moving(server, {"nodes": 2, "processes_per_node": 2})
    lost, recorded = node_of(job, 0)["id"], wait_for("a curve", lambda: curve(job))
    kill(raylet_of(job.pid(0)))  # the metrics of its last second die with rank 0's node
    assert_replaced(job, 1, lost)
    resumed = job.get()["step"] + 1
    wait_for("the lost node is released", lambda: [node["index"] for node in job.items("attempts")[0]["nodes"]] == [1, 2])

    kill(*job.actors("Coordinator"))
    wait_event(job, "Notice", "leads the job")
    lost = node_of(job, 2)["id"]
    kill_everything(job, 2)
    assert_replaced(job, 2, lost)

    kill(*job.actors("Coordinator"))  # none of the nodes with which it was created is left
    wait_event(job, "Notice", "leads the job", 2)
    assert_undisturbed(job)
    points, last = curve(job), job.get()["step"]
    assert points == sorted(set(points))
    assert {*recorded, *expected(resumed, last)} <= {*points} <= {*expected(1, last)}
    job.assert_nothing_left()


def test_a_size_with_which_the_script_fails_is_skipped(server: Server) -> None:
    job = moving(server, {"nodes": 3, "min_nodes": 1}, env={"ELASTIC": "1", "BAD_SIZE": "2"}, timeouts={"shrink_s": 0})
    order(server, "drain", node_of(job, 1)["name"])
    incident = job.recovered(1, 120)
    assert (incident["cause"], incident["lost_steps"], incident["restored_from"]) == ("exception", 0, "peer")
    assert [checkpoint["step"] for checkpoint in job.items("checkpoints")] == [incident["resumed_step"]]
    assert wait_event(job, "NodesChanged", "Went from", 2).startswith("Went from 2 to 1 node")
    finish(job)
    job.assert_nothing_left()


@pytest.fixture
def devices(server: Server) -> Iterator[Path]:
    """The folder of recorded devices. Their faults end with the test."""
    (folder := server.state_dir / "devices").mkdir()
    yield folder
    shutil.rmtree(folder)

    def healthy() -> bool:
        server.forgive_nodes()
        return all(node["wish"] == "schedulable" for node in server.get("/nodes")["items"])

    wait_for("all nodes take jobs again", healthy)


def test_ranks_that_fail_on_a_broken_gpu_before_its_monitor_knows_move_to_another_node(server: Server, devices: Path) -> None:
    job = moving(server, {"nodes": 2})
    sick = node_of(job, 1)
    server.start_monitor(sick["name"])
    (job.home / "work" / "broken-1").touch()
    shutil.copy(Path(workers.health.__file__).parent / "recordings" / "xid-79.yaml", devices / f"{sick['name']}.yaml")
    wait_event(job, "NodesChanged", "Moved from")
    incident = job.recovered(1, 120)
    assert (incident["cause"], incident["blamed_node"], incident["restored_from"]) == ("hardware", sick["id"], "peer")
    assert (len(job.items("incidents")), job.get()["attempt"]) == (1, 1)
    finish(job)
