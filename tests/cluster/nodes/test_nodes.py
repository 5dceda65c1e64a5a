"""The only node of a job without a copy dies: the job waits for it, and goes on from the snapshots that it has kept."""

from __future__ import annotations

import pytest

from tests.cluster.conftest import Server, kill, raylet_above, wait_for
from tests.cluster.inspecting import raylet_of

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


def test_a_lost_node_costs_an_attempt_and_the_job_goes_on_when_it_is_back(server: Server) -> None:
    """The coordinator dies too, so only the server's record of the group is left."""
    job = server.training(resources={"nodes": 1}, checkpoint={"every_steps": 20})
    wait_for("a checkpoint", lambda: job.items("checkpoints"))
    (first,) = job.items("attempts")
    (coordinator,) = job.actors("Coordinator")
    assert raylet_above(coordinator).pid != raylet_of(job.pid(0))
    kill(raylet_of(job.pid(0)))
    kill(coordinator)
    wait_for("the relaunch", lambda: [i for i in job.items("incidents") if i["recovery_seconds"]], 90)
    job.let_finish()
    ended = job.wait()
    assert (ended["state"], ended["attempt"]) == ("SUCCEEDED", 2)
    attempts = {a["attempt"]: a for a in job.items("attempts")}
    assert attempts[1]["outcome"] == "LOST"
    assert attempts[1]["nodes"] == first["nodes"] != attempts[2]["nodes"]
    (incident,) = job.items("incidents")
    assert incident["cause"] == "node_lost"
    assert (incident["class"], incident["action"]) == ("infrastructure", "relaunch")
    assert incident["blamed_node"] == attempts[1]["nodes"][0]["node_id"]
    assert incident["restored_from"] == "storage"
    assert incident["resumed_step"] >= 20
    assert incident["recovery_seconds"] > 0
    assert set(job.noted(0)) == set(range(1, max(job.noted(0)) + 1))
    job.assert_nothing_left()
    ready = [(name, "READY") for name in ("local-1", "local-2", "local-3")]
    wait_for("the lost node has a successor", lambda: sorted((n["name"], n["state"]) for n in server.get("/nodes")["items"]) == ready, 30)
    assert incident["blamed_node"] not in {n["id"] for n in server.get("/nodes")["items"]}
