"""A job on one node keeps a copy on another, and always says what the loss of its node would cost."""

from __future__ import annotations

import shutil
from typing import Any

import psutil
import pytest

from tests.cluster.conftest import Job, Server, wait_for
from tests.cluster.disturbing import kill_everything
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
