"""A second server on a PostgreSQL database and a Ray cluster that a first one uses."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
import psycopg
import pytest

from orchestrator.cluster.processes import cluster_record, embedded_cluster
from tests.cluster.conftest import wait_for
from tests.machine_speed import stretch_by_load
from tests.orchestrator.database.postgres import PostgresServer

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
TOKEN = "a-token-that-all-servers-share"
COUNTS = "import time\nfor n in range(10**6): print(n, flush=True); time.sleep(0.05)"


class Server:
    """``keepstep up`` with a state folder of its own."""

    def __init__(self, folder: Path, environment: dict[str, str]) -> None:
        command = [sys.executable, "-m", "keepstep.cli.main", "up", "--port", "0", "--json", "--state-dir", str(folder)]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment)
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, self.process.communicate()[1]
        self.http = httpx.Client(
            base_url=json.loads(line)["address"], headers={"Authorization": f"Bearer {TOKEN}"}, trust_env=False, timeout=20
        )

    def state(self, job_id: str) -> str:
        return str(self.http.get(f"/api/v1/jobs/{job_id}").json()["state"])

    def end(self) -> None:
        self.process.send_signal(signal.SIGCONT)
        self.process.terminate()
        self.process.communicate(timeout=40)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[cluster_record.ClusterRecord]:
    state = tmp_path_factory.mktemp("cluster")
    yield embedded_cluster.start_cluster(state, nodes=1)
    embedded_cluster.stop_cluster(state)


@pytest.fixture
def environment(postgres: PostgresServer, cluster: cluster_record.ClusterRecord, tmp_path: Path) -> dict[str, str]:
    own = {name: value for name, value in os.environ.items() if not name.startswith(("KEEPSTEP_", "RAY_"))}
    return own | {
        "KEEPSTEP_DATABASE_URL": postgres.new_database(), "KEEPSTEP_RAY_ADDRESS": cluster.address, "KEEPSTEP_TOKEN": TOKEN,
        "KEEPSTEP_STORAGE": str(tmp_path / "storage"), "OMP_NUM_THREADS": "1", **cluster.ray_variables,
    }  # fmt: skip


def start_counting(server: Server) -> str:
    spec = {"name": "counts", "framework": "plain", "command": ["python", "-c", COUNTS]}
    job_id = str(server.http.post("/api/v1/jobs", json=spec).raise_for_status().json()["id"])
    wait_for("it runs", lambda: server.state(job_id) == "RUNNING")
    return job_id


def test_a_server_that_was_replaced_while_it_slept_stops_and_leaves_the_job_alone(environment: dict[str, str], tmp_path: Path) -> None:
    first = Server(tmp_path / "first", environment)
    job_id = start_counting(first)
    first.process.send_signal(signal.SIGSTOP)
    with psycopg.connect(environment["KEEPSTEP_DATABASE_URL"]) as database:  # as a restart of PostgreSQL would
        database.execute("SELECT pg_terminate_backend(pid) FROM pg_locks WHERE locktype = 'advisory'")
    second = Server(tmp_path / "second", environment)
    try:
        first.process.send_signal(signal.SIGCONT)
        _, errors = first.process.communicate(timeout=stretch_by_load(40))
        assert first.process.returncode == 2
        assert "another server has taken over" in errors
        job = second.http.get(f"/api/v1/jobs/{job_id}").json()
        assert (job["state"], job["attempt"], job["restarts"]) == ("RUNNING", 1, 0)
        second.http.post(f"/api/v1/jobs/{job_id}/cancel").raise_for_status()
        wait_for("it is cancelled", lambda: second.state(job_id) == "CANCELLED")
    finally:
        first.process.kill()
        second.end()
