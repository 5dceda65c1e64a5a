"""A new job that waits beside idle quota gets a command that starts it."""

import re
from typing import Any

import pytest

from keepstep.client import Client
from tests.api.cli.calls import keepstep
from tests.api.conftest import Running
from tests.simulation.clock import Dice, SimClock
from tests.simulation.cluster import SimCluster

ONE_GPU = {"gpus_per_node": 1}


@pytest.fixture
def cluster() -> SimCluster:
    cluster = SimCluster(SimClock(), Dice(1, faults=False), nodes=1)
    cluster.labels["node0"] = {"gpu_type": "H100"}
    return cluster


@pytest.fixture(autouse=True)
def _all_gpus_have_an_owner(server: Running) -> None:
    assert keepstep("project", "set", "vision", "--quota", "4").returncode == 0


def test_the_command_in_the_message_starts_the_job(server: Running) -> None:
    job_id = server.submit(resources=ONE_GPU, secrets={"KEY": "a secret"})["id"]
    server.control.reconciler.once()
    waiting = Client().list()[0]
    assert waiting["reason"] == "WaitingForQuota"
    (command,) = re.findall(r"`keepstep (.+)`$", waiting["message"])
    assert keepstep(*command.split()).returncode == 0
    server.control.reconciler.once()
    assert {(job["state"], job["preemptible"]) for job in Client().list()} == {("STARTING", True)}
    assert Client().get(job_id)["spec"]["preemptible"] is True


@pytest.mark.parametrize("body", [{}, {"set": {}}, {"set": {"preemptible": False}}, {"set": {"preemptible": None}}])
def test_a_preemptible_job_cannot_become_a_guaranteed_one(server: Running, body: dict[str, Any]) -> None:
    job_id = server.submit(preemptible=True)["id"]
    assert server.http.post(f"/api/v1/jobs/{job_id}", json=body).status_code == 422
