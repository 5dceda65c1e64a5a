"""How `keepstep up` and `keepstep down` treat the embedded cluster. Idle programs stand in for Ray's head."""

import json
import secrets
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from api import server_record
from keepstep.cli.main import app
from keepstep.client.errors import SettingsError
from orchestrator import maintenance, saved_options
from orchestrator.bootstrap import run_control_plane
from orchestrator.cluster.processes import cluster_record, embedded_cluster
from orchestrator.database.engine import open_engine
from orchestrator.database.leases import take_lease
from orchestrator.errors import Unavailable
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.settings import ServerSettings, embedded_name, load_server_settings
from tests.orchestrator.database.values import new_job, submitted
from tests.orchestrator.make import attempt
from tests.users import AS_NOBODY, needs_root
from workers.system.processes import CLUSTER_MARK


def start_fake_head(cluster_id: str, **options: Any) -> list[subprocess.Popen[bytes]]:
    """Wait for their first output: Popen returns during the exec, when /proc shows neither arguments nor environment yet."""
    commands = (["/ray/gcs_server", "-c", "echo; read _"], ["/ray/raylet", "-c", "echo; read _", "--head"])
    options |= {"executable": "/bin/sh", "stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "env": {CLUSTER_MARK: cluster_id}}
    started: list[subprocess.Popen[bytes]] = [subprocess.Popen(command, **options) for command in commands]
    assert all(process.stdout and process.stdout.readline() for process in started)
    return started


@pytest.fixture
def head(tmp_path: Path) -> Iterator[list[subprocess.Popen[bytes]]]:
    """A head whose processes run, but do not listen at its address."""
    cluster_id = secrets.token_hex(8)  # tests that run at the same time must not find, and end, each other's processes
    record = {"id": cluster_id, "address": "127.0.0.1:1", "token": "t", "temp_dir": str(tmp_path / "ray"), "nodes": 1}
    (tmp_path / "cluster.json").write_text(json.dumps(record | {"version": cluster_record.own_version()}))
    living = start_fake_head(cluster_id)
    yield living
    for process in living:
        process.kill()
        process.communicate()


def test_a_cluster_that_takes_no_connection_is_not_lost_as_long_as_its_head_runs(
    head: list[subprocess.Popen[bytes]], tmp_path: Path
) -> None:
    assert embedded_cluster.start_cluster(tmp_path).address == "127.0.0.1:1"
    assert [process.poll() for process in head] == [None, None]
    head[0].kill()
    head[0].wait()
    assert embedded_cluster.find_cluster(tmp_path) is None


@needs_root
def test_processes_of_another_user_are_not_mistaken_for_the_head(tmp_path: Path) -> None:
    """The id of a cluster is in the names of its folders."""
    cluster = cluster_record.ClusterRecord(secrets.token_hex(8), "127.0.0.1:1", "t", str(tmp_path), 1)
    theirs = start_fake_head(cluster.id, cwd="/", **AS_NOBODY)
    try:
        assert len(cluster_record.list_cluster_processes(cluster.id)) == 2
        assert cluster_record.find_head(cluster) == {}
    finally:
        for process in theirs:
            process.kill()
            process.communicate()


def store_with_running_job(settings: ServerSettings, cluster: str) -> SqlStore:
    """A database with one job, which runs in that cluster since the server was stopped."""
    maintenance.upgrade_database(settings)
    engine = open_engine(settings.database_url)
    store, job = SqlStore(engine), new_job()
    store.add_job(job, submitted(job), None, "")
    lease = take_lease(engine, cluster)
    runs = replace(job, state=JobState.RUNNING, attempt=1)
    store.save_update(JobUpdate(runs, attempt(job_id=job.id)), lease.fence)
    return store


@pytest.mark.exhaustive
def test_down_marks_jobs_as_taken_down_and_allows_a_new_cluster(head: list[subprocess.Popen[bytes]], tmp_path: Path) -> None:
    settings, elsewhere = load_server_settings(tmp_path), load_server_settings(tmp_path, ray_address="127.0.0.1:1")
    store = store_with_running_job(settings, embedded_name(settings))
    with (
        pytest.raises(SettingsError, match=r"run in the cluster embedded in .*`keepstep down`.*`keepstep db release`"),
        run_control_plane(elsewhere),
    ):
        pass
    ended, (job,) = maintenance.end_cluster(settings)
    assert (ended, job.state, job.reason) == (True, JobState.RECOVERING, "TakenDown")
    assert all(process.poll() is not None for process in head)
    with pytest.raises(Unavailable, match="cannot connect to"), run_control_plane(elsewhere):
        pass
    store.close()


@pytest.fixture
def old_head(head: list[subprocess.Popen[bytes]], tmp_path: Path) -> list[subprocess.Popen[bytes]]:
    cluster_record.save_cluster(tmp_path, replace(embedded_cluster.start_cluster(tmp_path), version="0.0.7"))
    return head


@pytest.mark.parametrize(
    "operation",
    [
        pytest.param(lambda settings: run_control_plane(settings).__enter__(), id="up"),
        pytest.param(lambda settings: maintenance.save_and_end_cluster(settings, "must restart", print), id="up --service"),
        maintenance.end_cluster,
        maintenance.upgrade_database,
    ],
)
def test_a_cluster_of_another_version_is_left_alone(
    old_head: list[subprocess.Popen[bytes]], tmp_path: Path, operation: Callable[[ServerSettings], object]
) -> None:
    with pytest.raises(SettingsError, match=r"0\.0\.7"):
        operation(load_server_settings(tmp_path))
    assert [process.poll() for process in old_head] == [None, None]


def test_a_forced_down_ends_a_cluster_of_another_version(old_head: list[subprocess.Popen[bytes]], tmp_path: Path) -> None:
    assert CliRunner().invoke(app, ["down", "--force", "--state-dir", str(tmp_path)]).exit_code == 0
    assert None not in [process.poll() for process in old_head]


def test_down_says_nothing_of_jobs_that_run_in_another_cluster(head: list[subprocess.Popen[bytes]], tmp_path: Path) -> None:
    settings = load_server_settings(tmp_path, ray_address="10.0.0.1:6379")
    store = store_with_running_job(settings, "10.0.0.1:6379")
    assert maintenance.end_cluster(settings) == (True, [])
    assert all(process.poll() is not None for process in head)
    (job,), attempts = store.open_jobs()
    assert (job.state, attempts[job.id].state) == (JobState.RUNNING, AttemptState.ACTIVE)
    with (
        pytest.raises(SettingsError, match=r"run in the cluster 10\.0\.0\.1:6379; a server for"),
        run_control_plane(load_server_settings(tmp_path)),
    ):
        pass
    store.close()


@pytest.mark.slow
def test_the_address_stays_until_down_has_outwaited_other_machines(
    head: list[subprocess.Popen[bytes]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(maintenance, "RANKS_END_S", 0.01)
    saved_options.save_network(tmp_path, saved_options.ClusterNetwork("t", 6379, "10.0.0.1"))
    settings = load_server_settings(tmp_path)
    store_with_running_job(settings, embedded_name(settings)).close()
    head[0].kill()
    head[0].wait()
    assert settings.cluster_host == "10.0.0.1"
    assert load_server_settings(tmp_path, ray_address="other:1").host == "127.0.0.1"
    with (
        pytest.raises(SettingsError, match="may cut them off"),
        run_control_plane(load_server_settings(tmp_path, host="127.0.0.1")),
    ):
        pass
    assert "until the ranks on other machines have ended" in CliRunner().invoke(app, ["down", "--state-dir", str(tmp_path)]).output
    assert load_server_settings(tmp_path).cluster_host is None
    assert saved_options.load_network(tmp_path) == saved_options.ClusterNetwork("t", 6379, "")


def test_no_server_starts_while_down_ends_the_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    was_locked = []

    def end_cluster(settings: ServerSettings, **options: object) -> tuple[bool, list[object]]:
        was_locked.append(server_record.is_lock_held(settings.state_dir))
        return False, []

    monkeypatch.setattr(maintenance, "end_cluster", end_cluster)
    assert CliRunner().invoke(app, ["down", "--state-dir", str(tmp_path)]).exit_code == 0
    assert was_locked == [True]
