"""The status over REST, in the command line and on the first page."""

import html
from dataclasses import replace

import pytest

from keepstep import Client
from orchestrator.jobs.model.states import JobState
from tests.api.cli.calls import keepstep
from tests.api.conftest import Running
from tests.api.pages.histories import store_trained_job
from tests.simulation.clock import Dice, SimClock
from tests.simulation.cluster import SimCluster


@pytest.fixture
def cluster() -> SimCluster:
    simulated = SimCluster(SimClock(), Dice(1, faults=False), nodes=3)
    listed = simulated.nodes
    simulated.nodes = lambda: [replace(node, gpus=4, free_gpus=4) for node in listed()]  # type: ignore[method-assign]
    return simulated


def store_failed_job(server: Running, name: str = "bert", hours_ago: float = 1, message: str = "rank 0 raised KeyError") -> str:
    ended_at = server.control.clock.now() - 3600 * hours_ago
    facts = {"state": JobState.FAILED, "reason": "UserError", "message": message, "message_source": "attempt-1", "ended_at": ended_at}
    return store_trained_job(server, 1, 2, name, created_at=ended_at - 3600, **facts).id


def test_command_and_page_have_the_sentences_of_the_api(server: Running) -> None:
    store_failed_job(server)
    (item,) = Client().status()["needs_action"]
    assert item["message"] in keepstep("status").stdout
    assert item["message"].split("`")[0] in html.unescape(server.http.get("/jobs").text)


def test_an_old_failure_shows_only_if_you_look_back_that_far(server: Running) -> None:
    job = store_failed_job(server, hours_ago=30)
    assert Client().status()["needs_action"] == []
    assert job in keepstep("status", "--since", "2d").stdout


def test_people_see_only_their_projects(server: Running) -> None:
    store_failed_job(server, "secret")
    server.submit(name="secret-too", command=["train", "1000"], resources={"gpus_per_node": 2})
    server.control.reconciler.once()
    token = server.http.post("/api/v1/users", json={"name": "eve", "role": "viewer", "projects": ["own"]}).json()["token"]
    status = server.http.get("/api/v1/status", headers={"Authorization": f"Bearer {token}"}).json()
    assert (status["needs_action"], status["handled"], status["holders"], status["jobs"]) == ([], [], [], {})
    assert status["free_gpus"] == 10


def test_each_gpu_is_held_free_or_out_of_service(server: Running) -> None:
    Client().cordon("node0", "new fan")
    server.submit(name="llama", command=["train", "1000"], resources={"gpus_per_node": 3})
    server.control.reconciler.once()
    status = Client().status()
    assert status["holders"] == [{"project": "default", "user": "admin", "gpus": 3, "jobs": ["llama"]}]
    assert (status["gpus"], status["free_gpus"], status["unavailable_gpus"]) == (12, 5, 4)
