"""Commands that take several names, and which jobs `ls` lists."""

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
    return SimCluster(SimClock(), Dice(1, faults=False), nodes=3)


def test_cancel_goes_on_after_a_job_that_has_ended(server: Running) -> None:
    ended = store_trained_job(server, state=JobState.SUCCEEDED, ended_at=server.control.clock.now())
    server.submit(name="a")
    keepstep("cancel", ended.id, "a")
    server.control.reconciler.once()
    assert [job["name"] for job in Client().list("CANCELLED")] == ["a"]


def test_a_misspelled_job_cancels_none(server: Running) -> None:
    server.submit(name="a")
    assert keepstep("cancel", "a", "typo").returncode == 2
    server.control.reconciler.once()
    assert Client().list("CANCELLED") == []


def test_drain_takes_several_nodes(server: Running) -> None:
    names = [node["name"] for node in Client().nodes()][:2]
    assert keepstep("node", "drain", *names, "-r", "new fans").returncode == 0
    assert [node["name"] for node in Client().nodes() if node["status"] == "drained"] == names


def test_a_misspelled_node_drains_none(server: Running) -> None:
    assert keepstep("node", "drain", "node0", "typo", "-r", "new fans").returncode == 2
    assert Client().node("node0")["status"] == "healthy"


def test_ls_lists_active_jobs_and_then_the_ten_that_ended_last(server: Running) -> None:
    server.submit(name="old", resources={"nodes": 9})
    for number in range(12):
        Client().cancel(server.submit(name=f"ended-{number}")["id"])
    server.control.reconciler.once()
    states = [row.split()[2] for row in keepstep("ls").stdout.splitlines()[1:]]
    assert states == ["PENDING", *["CANCELLED"] * 10]
