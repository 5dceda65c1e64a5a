"""Several real servers on one PostgreSQL database and one Ray cluster."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from orchestrator.adapters.ray.cluster import cluster_record, embedded_cluster
from tests.machine_speed import stretch_by_load
from tests.orchestrator.adapters.db.conftest import PostgresServer

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
TOKEN = "a-token-that-all-servers-share"
COUNTS = "import time\nfor n in range(10**6): print(n, flush=True); time.sleep(0.05)"


class Server:
    """``keepstep up``, ``api`` or ``reconciler`` with a state folder of its own."""

    def __init__(self, folder: Path, environment: dict[str, str], role: str = "up") -> None:
        command = [sys.executable, "-m", "keepstep.cli.main", role, "--port", "0", "--json", "--state-dir", str(folder)]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment)
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, self.process.communicate()[1]
        self.http = httpx.Client(
            base_url=json.loads(line)["address"], headers={"Authorization": f"Bearer {TOKEN}"}, trust_env=False, timeout=20
        )

    def leads(self) -> bool:
        return "keepstep_reconciler_leads 1.0" in self.http.get("/metrics").text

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


def keepstep(environment: dict[str, str], *words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "keepstep.cli.main", *words], capture_output=True, text=True, timeout=60, check=False, env=environment
    )


def wait_for(check: Callable[[], Any], limit_s: float = 60.0) -> float:
    """Seconds until ``check`` was true."""
    began = time.monotonic()
    while not check():
        assert time.monotonic() - began < stretch_by_load(limit_s)
        time.sleep(0.05)
    return time.monotonic() - began


def test_another_server_leads_when_one_sleeps_and_the_one_that_wakes_does_nothing(environment: dict[str, str], tmp_path: Path) -> None:
    first = Server(tmp_path / "first", environment)
    wait_for(first.leads)
    second = Server(tmp_path / "second", environment)
    try:
        assert not second.leads()
        assert second.http.get("/readyz").status_code == 200
        spec = {"name": "counts", "framework": "plain", "command": ["python", "-c", COUNTS]}
        job_id = second.http.post("/api/v1/jobs", json=spec).raise_for_status().json()["id"]
        wait_for(lambda: second.state(job_id) == "RUNNING")

        first.process.send_signal(signal.SIGSTOP)
        wait_for(second.leads, 20)
        first.process.send_signal(signal.SIGCONT)
        wait_for(lambda: "keepstep_leases_lost_total 1.0" in first.http.get("/metrics").text)
        assert not first.leads()
        job = second.http.get(f"/api/v1/jobs/{job_id}").json()
        assert (job["state"], job["attempt"], job["restarts"]) == ("RUNNING", 1, 0)

        second.process.kill()
        second.process.communicate()
        wait_for(first.leads, 20)
        first.http.post(f"/api/v1/jobs/{job_id}/cancel").raise_for_status()
        wait_for(lambda: first.state(job_id) == "CANCELLED")

        embedded = {name: value for name, value in environment.items() if name != "KEEPSTEP_RAY_ADDRESS"}
        elsewhere = keepstep(embedded, "up", "--port", "0", "--state-dir", str(tmp_path / "third"))
        assert (elsewhere.returncode, "its jobs run in the cluster" in elsewhere.stderr) == (2, True)
    finally:
        for server in (first, second):
            server.end()


def test_api_and_reconciler_run_apart(environment: dict[str, str], tmp_path: Path) -> None:
    folder = tmp_path / "one"
    early = keepstep(environment, "api", "--port", "0", "--state-dir", str(folder))
    assert (early.returncode, "run `keepstep db upgrade`" in early.stderr) == (2, True)
    assert keepstep(environment, "db", "upgrade", "--state-dir", str(folder)).returncode == 0
    api = Server(folder, environment, "api")
    reconciler = None
    try:
        assert (api.http.get("/readyz").status_code, "keepstep_reconciler_leads" in api.http.get("/metrics").text) == (503, False)
        spec = {"name": "counts", "framework": "plain", "command": ["python", "-c", COUNTS]}
        job_id = api.http.post("/api/v1/jobs", json=spec).raise_for_status().json()["id"]
        assert {node["state"] for node in api.http.get("/api/v1/nodes").json()["items"]} == {"READY"}

        reconciler = Server(folder, environment, "reconciler")  # both in one state folder
        wait_for(lambda: api.state(job_id) == "RUNNING")
        assert (api.http.get("/readyz").status_code, reconciler.leads()) == (200, True)
        assert reconciler.http.get("/api/v1/jobs").status_code == 404
        assert reconciler.http.get("/metrics", headers={"Authorization": ""}).status_code == 401

        reconciler.process.kill()
        reconciler.process.communicate()
        reconciler = Server(tmp_path / "two", environment, "reconciler")
        api.http.post(f"/api/v1/jobs/{job_id}/cancel").raise_for_status()
        wait_for(lambda: api.state(job_id) == "CANCELLED")
        assert keepstep(environment, "db", "check", "--state-dir", str(folder)).returncode == 0
        down = keepstep(environment, "down", "--json", "--state-dir", str(folder))
        assert json.loads(down.stdout) == {"server": True, "reconciler": False, "cluster": False, "jobs": []}

        reconciler.end()
        reconciler = None
        api = Server(folder, environment | {"KEEPSTEP_RAY_ADDRESS": "127.0.0.1:1"}, "api")  # it starts without Ray, and knows the nodes
        node = api.http.post("/api/v1/nodes/local-1/cordon", json={"reason": "new fan"}).json()
        assert (node["status"], node["stale"]) == ("cordoned", True)
    finally:
        for server in (api, reconciler):
            if server is not None:
                server.end()
