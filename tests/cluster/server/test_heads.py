"""Ray's head dies with all its state. The server survives, reports the outage, gets the cluster back, and the jobs continue."""

import contextlib
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest

from orchestrator.cluster.processes import cluster_record, embedded_cluster
from tests.cluster.conftest import SCRIPTS, Job, Server, running_server, wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
UNREACHABLE_WITHIN_S = 4.0  # from the loss to the mark in every answer


def submit_duplicate_detector(server: Server, **spec: Any) -> Job:
    """A training that finds out whether it ever runs twice."""
    files = {"train.py": (SCRIPTS / "alone.py").read_text(), "trains.py": (SCRIPTS / "trains.py").read_text()}
    checkpoint = {"every_steps": 20, "snapshot_every_steps": 1}
    return server.submit(files, env={"OMP_NUM_THREADS": "1"}, checkpoint=checkpoint, **spec)


class JobPoller:
    """What the API says of a job all the while, in a thread of its own."""

    def __init__(self, job: Job) -> None:
        self.job, self.seen = job, list[tuple[float, dict[str, Any]]]()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._poll, daemon=True)
        self._thread.start()

    def _poll(self) -> None:
        while not self._stopping.wait(0.1):
            with contextlib.suppress(httpx.HTTPError):
                asked_at = time.time()
                self.seen.append((asked_at, self.job.get()))

    def end(self) -> list[tuple[float, dict[str, Any]]]:
        self._stopping.set()
        self._thread.join()
        return self.seen


def assert_marked_unreachable_in_time(seen: list[tuple[float, dict[str, Any]]], lost_at: float, attempt: int) -> None:
    """Check that the lost attempt shows as RUNNING without the unreachable mark only briefly."""
    wrong = [
        (round(at - lost_at, 1), answer["state"], answer["reason"])
        for at, answer in seen
        if at > lost_at + UNREACHABLE_WITHIN_S
        and answer["attempt"] == attempt
        and answer["state"] == "RUNNING"
        and not answer["unreachable_since"]
    ]
    assert wrong == []


def kill_head(server: Server) -> float:
    cluster = embedded_cluster.find_cluster(server.state_dir)
    assert cluster is not None
    head = cluster_record.find_head(cluster)
    assert set(head) == {"gcs_server", "raylet"}
    for process in head.values():
        process.kill()
    return time.time()


EXISTING_TOKEN = {"RAY_AUTH_TOKEN": "0" * 64}  # Ray demands one by default


class ExistingRay:
    """A Ray cluster of one node as an operator starts it with `ray start --head`, always at the same address."""

    def __init__(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="ks-ray-", dir="/tmp"))
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port = free.getsockname()[1]
        self._starts = 0

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def start(self) -> None:
        self._starts += 1
        own = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "KEEPSTEP_"))}
        command = [sys.executable, "-m", "ray.scripts.scripts", "start", "--head", "--num-cpus=4"]
        command += [f"--port={self.port}", f"--temp-dir={self.folder}/{self._starts}", "--include-dashboard=false"]
        command += ["--disable-usage-stats", f"--object-store-memory={80 << 20}"]
        environment = own | EXISTING_TOKEN | {"KS_TEST_RAY": str(self.folder), "SPT_NOENV": "1"}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=90, check=False)
        assert done.returncode == 0, done.stdout + done.stderr

    def processes(self, name: str = "") -> list[psutil.Process]:
        found = []
        for process in psutil.process_iter(["name"]):
            with contextlib.suppress(psutil.Error):
                if process.environ().get("KS_TEST_RAY") == str(self.folder) and name in process.name():
                    found.append(process)
        return found

    def kill(self, name: str) -> float:
        """Kill its processes with this name, and return the time."""
        for process in self.processes(name):
            with contextlib.suppress(psutil.Error):
                process.kill()
        return time.time()

    def remove(self) -> None:
        while left := self.processes():
            for process in left:
                with contextlib.suppress(psutil.Error):
                    process.kill()
            psutil.wait_procs(left, 5)
        shutil.rmtree(self.folder, ignore_errors=True)


@pytest.fixture
def existing_ray() -> Iterator[ExistingRay]:
    ray = ExistingRay()
    try:
        ray.start()
        yield ray
    finally:
        ray.remove()


@pytest.fixture
def joined_server(existing_ray: ExistingRay, tmp_path: Path) -> Iterator[Server]:
    with running_server(tmp_path / "state", KEEPSTEP_RAY_ADDRESS=existing_ray.address, **EXISTING_TOKEN) as server:
        yield server


def test_a_job_outlives_the_restart_of_an_existing_ray_and_never_runs_twice(existing_ray: ExistingRay, joined_server: Server) -> None:
    """The relaunch waits 75 s for ranks that may have outlived the old Ray."""
    job = submit_duplicate_detector(joined_server, resources={"nodes": 1, "processes_per_node": 2})
    wait_for("a checkpoint", lambda: job.items("checkpoints"))
    ranks, watch = [job.pid(0), job.pid(1)], JobPoller(job)
    lost_at = existing_ray.kill("gcs_server")
    wait_for("/readyz reports it", lambda: joined_server.http.get("/readyz").json()["cluster_problem"], 10)
    assert {node["stale"] for node in joined_server.get("/nodes")["items"]} == {True}
    existing_ray.start()
    wait_for("the server is connected again", lambda: joined_server.http.get("/readyz").json()["cluster_problem"] is None, 40)

    other = joined_server.submit_counter(resources={"nodes": 1, "processes_per_node": 1})
    other.wait_state("RUNNING")
    other.let_finish()
    assert other.wait()["state"] == "SUCCEEDED"
    held = wait_for("it is marked", lambda: (seen := job.get())["reason"] == "Unreachable" and seen, 20)
    assert (held["state"], held["attempt"]) == ("RUNNING", 1)
    assert "the job starts again once all its old ranks have ended" in held["message"]
    incident = wait_for("the relaunch", lambda: [i for i in job.items("incidents") if i["recovery_seconds"]], 120)[0]
    assert (incident["cause"], incident["restored_from"]) == ("node_lost", "storage")
    assert not any(psutil.pid_exists(pid) for pid in ranks)
    job.let_finish()
    assert job.wait()["state"] == "SUCCEEDED"
    job.assert_nothing_left()
    assert not (job.home / "work" / "beside").exists(), "no second copy ran beside the first"
    assert_marked_unreachable_in_time(watch.end(), lost_at, attempt=1)
    assert json.loads((joined_server.state_dir / "server.json").read_text())["pid"] == joined_server.process.pid, (
        "the same server all the time"
    )


def test_a_run_that_ended_unseen_before_the_head_was_lost_is_not_restarted(own_server: Server) -> None:
    job = own_server.submit_counter()
    job.wait_state("RUNNING")
    own_server.kill()
    job.let_finish()
    wait_for("its outcome is in storage", (job.home / "outcome.json").exists)
    said, lost_at = job.log(0), kill_head(own_server)
    own_server.up()
    ended = job.wait()
    assert (ended["state"], ended["reason"], ended["attempt"]) == ("SUCCEEDED", "Completed", 2)
    assert "had already ended" in ended["message"]
    assert datetime.fromisoformat(ended["ended_at"]).timestamp() < lost_at
    assert job.log(0) == said, "no rank was started again"
    first = own_server.get(f"/jobs/{job.id}/ledger")["attempts"][0]
    assert datetime.fromisoformat(first["created_at"]).timestamp() + first["held_seconds"] < lost_at
    job.assert_nothing_left()
