"""The database, or the way to Ray, goes away under running jobs: they train and recover, and when it is back the record is as if it had
never been away."""

import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime

import httpx
import psutil
import pytest

from orchestrator.cluster.processes import cluster_record, embedded_cluster
from tests.cluster.conftest import Job, Server, kill, running_server, wait_for
from tests.machine_speed import stretch_by_load
from tests.orchestrator.database.postgres import PostgresServer

pytestmark = pytest.mark.cluster
UNREACHABLE_WITHIN_S = 12.0  # the longest that a look waits for an answer, and some


@pytest.fixture(scope="module")
def own_server(postgres: PostgresServer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with running_server(tmp_path_factory.mktemp("outages"), KEEPSTEP_DATABASE_URL=postgres.new_database()) as server:
        yield server


def unix_seconds(at: str) -> float:
    return datetime.fromisoformat(at).timestamp()


def assert_unavailable(server: Server, job: Job) -> None:
    """Reads and writes are refused alike, in words that help; the server itself lives."""
    for answer in (server.http.get(f"/api/v1/jobs/{job.id}"), server.post(f"/jobs/{job.id}/cancel")):
        assert (answer.status_code, answer.headers["content-type"]) == (503, "application/problem+json"), answer.text
        problem = answer.json()
        assert (problem["status"], problem["code"]) == (503, "unavailable")
        assert problem["detail"].startswith("database: ")
        assert "running jobs continue" in problem["detail"]
        assert "try again" in problem["detail"]
        assert int(answer.headers["retry-after"]) > 0
    ready = server.http.get("/readyz")
    assert (ready.status_code, ready.json()["detail"]) == (503, "the database does not respond")
    assert server.http.get("/healthz").status_code == 200
    assert "keepstep_database_failures_total" in server.http.get("/metrics").raise_for_status().text


@pytest.mark.slow
def test_jobs_survive_a_database_outage_and_their_history_is_complete(own_server: Server, postgres: PostgresServer) -> None:
    training = own_server.submit_training(checkpoint={"every_steps": 20})
    counter = own_server.submit_counter()
    training.wait_step(10)
    wait_for("both ranks count", lambda: counter.steps(0) and counter.steps(1))
    victim, before = training.pid(1), len(training.recorded_steps(1))

    postgres.stop()
    stopped_at = time.time()
    try:
        killed_at = kill(victim)
        (counter.home / "work" / "enough").touch()
        assert_unavailable(own_server, training)
        wait_for("the killed rank trains again", lambda: len(training.recorded_steps(1)) > before + 10, 20)
        wait_for("the other job has ended", lambda: not counter.processes() or "finished" in counter.log(1), 20)
        assert_keeps_training(training, until=stopped_at + 8)
    finally:
        postgres.start()
    started_at = time.time()

    wait_for("the loop goes on by itself", lambda: is_ready(own_server), 15)
    incident = training.wait_recovered(1)
    assert (incident["cause"], incident["signal"], incident["blamed_rank"]) == ("signal", 9, 1)
    assert killed_at - 0.1 <= unix_seconds(incident["at"]) <= killed_at + stretch_by_load(2)
    assert incident["restored_from"] == "memory"
    ended = counter.wait(20)
    assert (ended["state"], ended["attempt"], ended["restarts"]) == ("SUCCEEDED", 1, 0)
    assert stopped_at - 0.5 <= unix_seconds(ended["ended_at"]) <= started_at
    assert [(r["exit_code"], r["signal"]) for r in counter.items("ranks")] == [(0, None)] * 2
    reasons = training.reasons()
    assert reasons.count("Failure") == reasons.count("Recovered") == 1
    assert "Unreachable" not in reasons + counter.reasons()

    training.let_finish()
    final = training.wait()
    assert (final["state"], final["attempt"], final["restarts"]) == ("SUCCEEDED", 1, 1)
    assert final["step"] in {c["step"] for c in training.items("checkpoints")}
    assert set(training.recorded_steps(0)) == set(range(1, final["step"] + 1))
    for job in (training, counter):
        job.assert_nothing_left()


def assert_keeps_training(job: Job, until: float) -> None:
    while time.time() < until:
        made = len(job.recorded_steps(0))
        wait_for("training goes on", lambda made=made: len(job.recorded_steps(0)) > made, 5)


@pytest.mark.exhaustive
def test_a_job_is_marked_unreachable_and_left_alone_while_the_ray_driver_is_frozen(own_server: Server) -> None:
    """The process by which the server sees groups stands still; the groups do not need it."""
    job = own_server.submit_training(checkpoint={"every_steps": 20})
    job.wait_step(10)
    assert own_server.process is not None
    below = psutil.Process(own_server.process.pid).children()
    (process,) = [p for p in below if "orchestrator.cluster.driver.program" in p.cmdline()]
    first, victim = job.get(), job.pid(1)
    process.suspend()
    blind_at = time.time()
    try:
        marked = wait_for("it is marked", lambda: (now := job.get())["unreachable_since"] and now, UNREACHABLE_WITHIN_S)
        assert (marked["state"], marked["attempt"]) == ("RUNNING", 1)
        kill(victim)
        before = len(job.recorded_steps(1))
        wait_for("the killed rank trains again", lambda: len(job.recorded_steps(1)) > before + 10, 20)
        wait_for("the job reports it", lambda: job.get()["reason"] == "Unreachable", 25)
        assert_keeps_training(job, blind_at + 12)
        assert job.get()["unreachable_since"] is not None
        assert process.is_running()
    finally:
        with suppress(psutil.NoSuchProcess):
            process.resume()
    job.wait_recovered(1)
    back = wait_for("it is seen again", lambda: (now := job.get())["unreachable_since"] is None and now, 20)
    assert (back["state"], back["attempt"], back["restarts"], first["restarts"]) == ("RUNNING", 1, 1, 0)
    job.let_finish()
    assert job.wait()["state"] == "SUCCEEDED"
    job.assert_nothing_left()


@pytest.mark.exhaustive
def test_a_job_trains_while_rays_control_service_stands_still_and_recovers_afterwards(own_server: Server) -> None:
    job = own_server.submit_training(checkpoint={"every_steps": 20})
    job.wait_step(10)
    victim, cluster = job.pid(1), embedded_cluster.find_cluster(own_server.state_dir)
    assert cluster is not None
    service = cluster_record.find_head(cluster)["gcs_server"]
    service.suspend()
    still_since = time.time()
    try:
        assert_keeps_training(job, still_since + 40)
        now = job.get()
        kill(victim)
    finally:
        service.resume()
    assert job.wait_recovered(1)["restored_from"] == "memory"
    assert (now["state"], now["unreachable_since"], now["attempt"]) == ("RUNNING", None, 1)
    job.let_finish()
    assert job.wait()["state"] == "SUCCEEDED"
    job.assert_nothing_left()


def is_ready(server: Server) -> bool:
    try:
        return server.http.get("/readyz").status_code == 200
    except httpx.HTTPError:
        return False
