"""Two KeepStep installations on one Ray cluster: each cleans up its own groups, and neither sees or ends the other's."""

import json
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest
from sqlalchemy import delete

from orchestrator.cluster.processes import cluster_record, embedded_cluster
from orchestrator.database.engine import open_engine, write_transaction
from orchestrator.database.tables import JOBS
from orchestrator.jobs.store.sql_store import SqlStore
from tests.cluster.conftest import Job, Server, wait_for
from tests.cluster.inspecting import ray_view
from workers.system.processes import MARK

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
ONE_RANK = {"nodes": 1, "processes_per_node": 1}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[cluster_record.ClusterRecord]:
    yield embedded_cluster.start_cluster(tmp_path / "cluster", nodes=2)
    embedded_cluster.stop_cluster(tmp_path / "cluster")


@pytest.fixture
def servers(cluster: cluster_record.ClusterRecord, tmp_path: Path) -> Iterator[list[Server]]:
    settings = {"KEEPSTEP_RAY_ADDRESS": cluster.address, **cluster.ray_variables}
    servers = [Server(tmp_path / name, **settings) for name in ("ours", "theirs")]
    for server in servers:
        server.state_dir.mkdir()
    try:
        with ThreadPoolExecutor() as pool:
            list(pool.map(Server.up, servers))
        yield servers
    finally:
        for server in servers:
            server.down()


def store_of(server: Server) -> SqlStore:
    return SqlStore(open_engine(f"sqlite:///{server.state_dir}/keepstep.db"))


def assert_undisturbed(job: Job, pid: int) -> None:
    now = job.get()
    assert (now["state"], now["attempt"], now["restarts"], job.pid(0)) == ("RUNNING", 1, 0, pid)


def test_an_installation_removes_only_its_own_orphaned_groups(
    servers: list[Server], cluster: cluster_record.ClusterRecord, tmp_path: Path
) -> None:
    ours, theirs = servers
    unknown, kept = ours.submit_counter(resources=ONE_RANK), ours.submit_counter(resources=ONE_RANK)
    pids = {job: job.pid(0) for job in (unknown, kept)}
    other = theirs.submit_counter(
        resources=ONE_RANK
    )  # not before Ray counts what the others hold, else both servers may choose the same cores
    pids[other] = other.pid(0)
    assert [job["id"] for job in theirs.get("/jobs")["items"]] == [other.id]

    ours.kill()  # and its database is restored from a copy that does not know one of the jobs
    store = store_of(ours)
    with write_transaction(store._engine) as connection:
        connection.execute(delete(JOBS).where(JOBS.c.id == unknown.id))
    owner, stranger = f"ks-{store.installation()}", "ks-ffffffff"
    store.close()
    folders = {
        name: cluster_record.cluster_shm_folder(cluster.id) / f"job-{letter * 12}.1.0@{name}"
        for name, letter in ((owner, "a"), (stranger, "b"))
    }
    sleepers = {name: subprocess.Popen(["sleep", "1000"], env={MARK: folder.name}) for name, folder in folders.items()}
    for folder in folders.values():
        folder.mkdir(parents=True)
    try:
        ours.up()
        unknown.assert_nothing_left()
        wait_for("what a killed node left is gone", lambda: not folders[owner].exists() and sleepers[owner].poll() is not None, 40)
        assert folders[stranger].exists()
        assert sleepers[stranger].poll() is None
        assert not psutil.pid_exists(pids[unknown])
        for job in (kept, other):
            assert_undisturbed(job, pids[job])

        assert theirs.post(f"/jobs/{other.id}/cancel").is_success
        assert other.wait(30)["state"] == "CANCELLED"
        other.assert_nothing_left()
        assert_undisturbed(kept, pids[kept])
        kept.let_finish()
        assert kept.wait()["state"] == "SUCCEEDED"
        (tmp_path / "cluster.json").write_text(json.dumps(vars(cluster)))
        view = wait_for("Ray has all its resources", lambda: (v := ray_view(tmp_path / "cluster.json"))["free"] == v["total"] and v, 20)
        assert view["actors"] == view["placement_groups"] == []
    finally:
        for sleeper in sleepers.values():
            sleeper.kill()
            sleeper.wait()
