"""A job on one node keeps a copy on another, and always says what the loss of its node would cost."""

from __future__ import annotations

import shutil
from typing import Any

import psutil
import pytest

from tests.cluster.conftest import Job, Server, kill, wait_for
from tests.cluster.disturbing import kill_everything, kill_node, order
from tests.cluster.moving import assert_replaced, assert_undisturbed, moving, node_of
from workers.system.processes import SHARED

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


def start(server: Server, **spec: Any) -> Job:
    return moving(server, {"nodes": 1, "processes_per_node": 2}, env={"STEP_S": "1"}, **spec)


def wait_copy(job: Job) -> str:
    """Return the name of the holder, once the job promises to lose at most one step with its node."""

    def find_holder() -> str | None:
        shown = job.get()
        loss = shown["node_loss"]
        return shown["copy_holder"] if loss and loss["source"] == "peer" and loss["steps"] <= 1 else None

    return str(wait_for("a copy", find_holder, 90))


def list_memory(job: Job) -> set[str]:
    return {folder.name for folder in SHARED.glob(f"*/{job.id}.*")}


def lose_node(job: Job) -> str:
    """Kill the node that trains, and return its id. A local node returns, but without its memory."""
    node_id, mark = node_of(job, 0)["id"], psutil.Process(job.pid(0)).environ()["KEEPSTEP_GROUP"]
    kill_everything(job, 0)
    for folder in SHARED.glob(f"*/{mark}"):
        shutil.rmtree(folder, ignore_errors=True)
    return str(node_id)


def test_a_job_on_one_node_outlives_that_node(server: Server) -> None:
    job = start(server)
    assert wait_copy(job) != node_of(job, 0)["name"]
    assert len(job.items("attempts")[0]["nodes"]) == 1
    assert_replaced(job, 1, lose_node(job))
    assert_undisturbed(job)
    job.assert_nothing_left()
    wait_for("no holder is left", lambda: not job.actors("CopyHolder"))


def test_a_copy_moves_gives_way_and_dies_with_both_nodes(server: Server) -> None:
    job = start(server, checkpoint={"every_steps": 15})
    first = wait_copy(job)
    kill_node(*job.actors("CopyHolder"))
    wait_for("the copy moves", lambda: job.messages("NodesChanging", f"node {first} "))
    second = wait_copy(job)

    whole_gb = int(100 * node_of(job, 0)["memory_gb"]) / 100 - 0.06
    large = server.submit({"empty": ""}, framework="plain", command=["sleep", "600"], checkpoint={}, resources={"memory_gb": whole_gb})
    large.wait_state("RUNNING")
    assert "has ended" in job.messages("NodesChanging", f"node {second} needs its memory")[0]
    assert "has room for a copy" in job.get()["copy_message"]
    assert job.get()["node_loss"]["source"] == "storage"
    wait_for("the memory of both copies is free", lambda: len(list_memory(job)) == 1)
    server.post(f"/jobs/{large.id}/cancel", {"force": True})
    large.wait()
    wait_copy(job)
    assert job.items("incidents") == []

    kill_node(*job.actors("CopyHolder"))
    lose_node(job)
    assert job.recovered(1, 120)["restored_from"] == "storage"
    assert_undisturbed(job, attempts=job.get()["attempt"])  # a new one, unless a replacement was granted first
    job.assert_nothing_left()
    wait_for("no holder is left", lambda: not job.actors("CopyHolder"))


def test_a_copy_outlives_server_and_coordinator_and_is_saved_before_its_node_is_drained(server: Server) -> None:
    job = start(server)
    holder, own = wait_copy(job), node_of(job, 0)["name"]
    agents = job.actors("CopyHolder")
    server.kill()
    kill(*job.actors("Coordinator"))
    server.up()
    wait_for("a new coordinator", lambda: job.messages("ComponentRestarted"))
    assert (wait_copy(job), job.actors("CopyHolder")) == (holder, agents)

    all_cores = {"cpus_per_node": node_of(job, 0)["cpus"]}  # so no node can take over
    blocker = server.submit({"empty": ""}, framework="plain", command=["sleep", "600"], checkpoint={}, resources=all_cores)
    blocker.wait_state("RUNNING")
    order(server, "cordon", own)
    step = job.get()["step"]
    lose_node(job)
    job.wait_state("RECOVERING")
    wait_for("it has the last state", lambda: job.id in server.get(f"/nodes/{holder}")["jobs"])
    order(server, "drain", holder)
    wait_for("the copy is in storage", lambda: (job.get()["checkpoint_step"] or 0) >= step - 1)
    wait_for("the holder has ended", lambda: not psutil.pid_exists(*agents))
    server.post(f"/jobs/{blocker.id}/cancel", {"force": True})
    assert job.recovered(1, 120)["lost_steps"] <= 1
    assert_undisturbed(job, attempts=job.get()["attempt"])
    job.assert_nothing_left()
    wait_for("no holder is left", lambda: not job.actors("CopyHolder"))
