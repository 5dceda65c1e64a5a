"""Commands find the runs of `keepstep launch` in the current folder, live or not."""

import json
import os
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import httpx
import pytest

from api.server import ended_run
from api.server.app import create_app
from keepstep.client import resources, run_servers
from keepstep.client.client import Client
from keepstep.client.discovery import ServerAddress, ServerRecord, process_start_time
from keepstep.client.errors import ServerDown
from keepstep.client.run_folders import DATABASE, HEARTBEAT, JobRecord, RunFolder
from orchestrator.jobs.model.states import JobState
from tests.api.cli.calls import keepstep
from tests.api.conftest import _ROUTER_CACHE, TOKEN, Running, _Thread, build_uvicorn_config
from tests.api.server_state import change_job, store_checkpoints
from tests.waiting import wait_for

RELEASES = Path(__file__).parents[2] / "releases"


@pytest.fixture
def project(tmp_path_factory: pytest.TempPathFactory, server: Running, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current folder of a user who has no server."""
    folder = tmp_path_factory.mktemp("project")
    monkeypatch.chdir(folder)
    monkeypatch.setenv("XDG_STATE_HOME", str(folder / "home"))
    for name in ("SERVER", "TOKEN", "STATE_DIR"):
        monkeypatch.delenv(f"KEEPSTEP_{name}")
    return folder


@pytest.fixture
def job_id(server: Running) -> str:
    """A job that was training, with checkpoints of steps 10 and 20."""
    job_id = server.submit(name="train", command=["python", "train.py", "--lr", "0.1"], labels={"team": "a"})["id"]
    store_checkpoints(server, job_id, [10, 20], 1000)
    change_job(server, job_id, state=JobState.RUNNING)
    return str(job_id)


@pytest.fixture
def run(server: Running, project: Path, job_id: str) -> RunFolder:
    """A run whose processes were all killed, and whose folder was then moved."""
    run = RunFolder(project / ".keepstep" / "train")
    server.control.store.set_storage(str(server.state_dir / "storage"), None)
    shutil.move(server.state_dir / "storage", run.path)
    (run.path / "installations").mkdir()
    (run.path / "installations" / server.control.store.installation()).touch()
    (run.path / "launches" / "1").mkdir(parents=True)
    for name in (DATABASE, f"{DATABASE}-wal"):
        shutil.copy(server.state_dir / name, run.path / "launches" / "1")
    run.write_record(JobRecord(server.http.get(f"/api/v1/jobs/{job_id}").json(), False, "", 0))
    return run


@pytest.fixture
def served_in_thread(run: RunFolder, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Saves the seconds that the child process needs for its imports."""
    servers = []

    class InThread:
        def __init__(self, run: RunFolder) -> None:
            app = create_app(ended_run.open_copy(run, tmp_path_factory.mktemp("copy")), TOKEN)
            app.router = _ROUTER_CACHE["router"]
            server = _Thread(build_uvicorn_config(ended_run.refuse_changes(app), port=0, timeout_graceful_shutdown=1))
            servers.append(server)
            threading.Thread(target=server.run_here).start()
            assert server.up.wait(20)
            self.launches, self.address = run.list_launches(), ServerAddress(f"http://127.0.0.1:{server.port}", TOKEN)

    monkeypatch.setattr(resources, "EndedRunServer", InThread)
    yield
    for server in servers:
        server.stop_request.set_result(None)


def make_live(run: RunFolder, address: str, **fields: Any) -> None:
    record = replace(ServerRecord(address, os.getpid(), process_start_time(os.getpid()), TOKEN), **fields)
    (run.path / "launches/1/server.json").write_text(json.dumps(asdict(record)))
    (run.path / "launches/1" / HEARTBEAT).touch()


def add_record(run: RunFolder, is_finished: bool = False, **fields: Any) -> None:
    job: Any = run.read_records()[0].job | {"id": "job-newer", "created_at": "2999-01-01T00:00:00Z"} | fields
    run.write_record(JobRecord(job, is_finished, "", 0))


def list_jobs(*options: str, **environment: str) -> list[dict[str, Any]]:
    return list(json.loads(keepstep("ls", "--json", *options, **environment).stdout)["items"])


def test_a_live_run_is_found_by_name_by_id_and_as_the_state_folder(server: Running, run: RunFolder, job_id: str) -> None:
    make_live(run, server.address)
    for words in (["train"], [job_id], ["train", "--state-dir", ".keepstep"], ["train", "--state-dir", ".keepstep/train"]):
        assert json.loads(keepstep("get", "--json", *words, KEEPSTEP_TOKEN="of another server").stdout)["state"] == "RUNNING"
    assert keepstep("cancel", "train").returncode == 0


def test_a_live_run_that_does_not_answer_names_its_own_remedy(run: RunFolder) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        make_live(run, f"http://127.0.0.1:{closed.getsockname()[1]}")
        assert "on the machine that trains" in keepstep("get", "train").stderr


def test_a_named_server_or_state_folder_wins(server: Running, run: RunFolder, project: Path) -> None:
    assert json.loads(keepstep("get", "train", "--json", KEEPSTEP_SERVER=server.address, KEEPSTEP_TOKEN=TOKEN).stdout)["state"] == "RUNNING"
    assert "no server runs" in keepstep("get", "train", "--state-dir", str(project)).stderr


def test_an_unknown_job_lists_the_runs(run: RunFolder) -> None:
    assert "the runs here are train" in keepstep("logs", "trian").stderr


def test_no_job_is_submitted_to_a_run(server: Running, run: RunFolder) -> None:
    make_live(run, server.address)
    assert "no server runs" in keepstep("run", "-d", "true").stderr
    assert "only `keepstep launch`" in keepstep("run", "-d", "--state-dir", str(run.path), "true").stderr


def test_runs_of_another_user_in_a_public_folder_are_ignored(run: RunFolder, project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    project.chmod(0o1777)
    assert run_servers.find_runs(None) == [run]
    monkeypatch.setattr(os, "getuid", lambda: project.stat().st_uid + 1)
    assert run_servers.find_runs(None) == []


def test_the_token_of_another_machine_goes_only_to_its_certificate(
    server: Running, run: RunFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_servers, "FRESH_S", -1)
    make_live(run, server.address, started_at=0.0)
    with pytest.raises(ServerDown):
        run_servers.find_live_server(run)
    make_live(run, "https://node-1:4000", started_at=0.0, certificate="/mounted/elsewhere/server.crt")
    assert run_servers.find_live_server(run) == ("https://node-1:4000", TOKEN, str(run.path / "launches/1/server.crt"))


@pytest.mark.slow
@pytest.mark.usefixtures("served_in_thread")
def test_a_killed_run_is_read_and_never_changed_or_awaited(run: RunFolder) -> None:
    before = {path: path.stat().st_mtime_ns for path in run.path.rglob("*")}
    assert json.loads(keepstep("get", "train", "--json").stdout)["state"] == "SUSPENDED"
    assert keepstep("job", "checkpoints", "verify", "train", "20").returncode == 0
    assert keepstep("job", "checkpoints", "export", "train", "--part", "w", "-o", "model.safetensors").returncode == 0
    assert "was interrupted" in keepstep("logs", "-f", "train").stderr
    assert keepstep("events", "-f", "train").returncode == 0
    assert keepstep("wait", "train").stderr.startswith("error: ")
    assert "launch it again" in keepstep("resume", "train").stderr
    assert {path: path.stat().st_mtime_ns for path in run.path.rglob("*")} == before


@pytest.mark.slow
@pytest.mark.usefixtures("served_in_thread")
def test_the_pages_of_a_killed_run_raise_no_alarm_and_offer_no_action(run: RunFolder, job_id: str) -> None:
    with Client(state_dir=run.path) as client, httpx.Client(follow_redirects=True, trust_env=False) as browser:
        jobs_page = browser.get(client.login_link()).text
        job_page = browser.get(f"{client.address}/jobs/{job_id}").text
    assert "This run is not running" in jobs_page
    assert 'id="cluster"' not in jobs_page
    assert "was interrupted" in job_page
    assert 'id="action-' not in job_page


@pytest.mark.usefixtures("served_in_thread")
def test_a_client_follows_a_run_into_its_next_launch(server: Running, run: RunFolder) -> None:
    with Client(state_dir=".keepstep/train") as client:
        assert client.get("train")["state"] == "SUSPENDED"
        make_live(run, server.address)
        assert client.get("train")["state"] == "RUNNING"


def test_an_older_database_is_upgraded_in_the_copy_and_loses_its_deleted_jobs(tmp_path: Path) -> None:
    run = RunFolder(tmp_path / "run")
    (run.path / "launches/1").mkdir(parents=True)
    with closing(sqlite3.connect(shutil.copy(RELEASES / "0.3/backup.db", run.path / "launches/1" / DATABASE))) as database:
        (kept,), *deleted = database.execute("SELECT id FROM jobs")
    job: Any = {"id": kept, "state": "SUCCEEDED", "reason": "Completed", "message": "", "created_at": ""}
    run.write_record(JobRecord(job, True, "", 0))
    store = ended_run.open_copy(run, tmp_path).store
    assert store.job(kept) is not None
    assert [store.job(job_id) for (job_id,) in deleted] == [None] * len(deleted)
    store.close()


@pytest.mark.exhaustive
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_open_serves_the_newest_run_and_leaves_nothing_behind(run: RunFolder, project: Path, number: signal.Signals) -> None:
    temporary = project / "tmp"
    temporary.mkdir()
    (project / "fastapi.py").write_text("raise SystemExit")
    environment = os.environ | {"TMPDIR": str(temporary), "PYTHONPATH": str(project)}
    with subprocess.Popen(
        [sys.executable, "-m", "keepstep.cli.main", "open", "--json"], stdout=subprocess.PIPE, env=environment
    ) as command:
        try:
            assert command.stdout is not None
            with httpx.Client(follow_redirects=True, trust_env=False, timeout=30) as browser:
                assert "This run is not running" in browser.get(json.loads(command.stdout.readline())["url"]).text
            assert any(temporary.iterdir())
        finally:
            command.send_signal(number)
    wait_for("the copy is removed", lambda: not any(temporary.iterdir()))


def test_ls_shows_the_command_the_true_state_and_the_bytes(run: RunFolder, job_id: str) -> None:
    listing = keepstep("ls")
    assert "INTERRUPTED" in listing.stdout
    assert "python train.py --lr 0.1" in listing.stdout
    assert "keepstep job delete ID" in listing.stderr
    assert list_jobs()[0]["checkpoint_bytes"] == run.count_checkpoint_bytes() > 2 * 8000


@pytest.mark.parametrize(
    ("state", "is_finished", "is_live", "shown"),
    [
        ("RUNNING", False, True, "RUNNING"),
        ("RUNNING", False, False, "SUSPENDED"),
        ("SUCCEEDED", False, False, "SUSPENDED"),
        ("SUCCEEDED", True, False, "SUCCEEDED"),
        ("FAILED", False, False, "FAILED"),
    ],
)
def test_only_the_newest_job_of_a_live_run_is_running(run: RunFolder, state: str, is_finished: bool, is_live: bool, shown: str) -> None:
    add_record(run, is_finished, state=state)
    if is_live:
        (run.path / "launches/1" / HEARTBEAT).touch()
    assert [job["state"] for job in list_jobs()] == [shown, "CANCELLED"]


def test_ls_filters_and_ranks_runs(run: RunFolder, job_id: str) -> None:
    add_record(run, True, state="SUCCEEDED", labels={}, metrics={"loss": 0.5})
    for options in (["--state", "interrupted"], ["--label", "team=a"]):
        assert [job["id"] for job in list_jobs(*options)] == [job_id]
    assert [job["score"] for job in list_jobs("--minimize", "loss", "--limit", "1")] == [0.5]
    assert list_jobs("--user", "another") == []


def test_ls_adds_the_jobs_of_the_usual_server(server: Running, run: RunFolder, project: Path) -> None:
    server.submit(name="on the server")
    (project / "home/keepstep").mkdir(parents=True)
    (project / "home/keepstep/login.json").write_text(json.dumps({"address": server.address, "token": TOKEN}))
    assert [job["name"] for job in list_jobs("--limit", "2")] == ["train", "on the server"]
    assert keepstep("get", "on the server").returncode == 0


def test_a_run_is_deleted_job_by_job_but_not_under_a_newer_job(run: RunFolder, job_id: str) -> None:
    add_record(run, origin={"job_id": job_id}, checkpoint_step=None)
    assert "job-newer starts from" in keepstep("job", "delete", job_id).stderr
    assert "needs the id" in keepstep("job", "delete", "train").stderr
    assert keepstep("job", "delete", "job-newer").returncode == 0
    assert [job["id"] for job in list_jobs()] == [job_id]
    assert keepstep("job", "delete", job_id).returncode == 0
    assert not run.path.exists()


def test_deletion_spares_what_the_script_has_saved_in_the_runs_folder(run: RunFolder, job_id: str) -> None:
    (run.path / "model.pt").touch()
    assert keepstep("job", "delete", job_id).returncode == 0
    assert [path.name for path in run.path.iterdir()] == ["model.pt"]


def test_deletion_spares_a_pin_and_ranks_that_may_still_run(run: RunFolder, job_id: str) -> None:
    (next(run.path.glob("jobs/*/checkpoints/step-*")) / "pinned").touch()
    assert "is pinned" in keepstep("job", "delete", job_id).stderr
    heartbeat = run.path / "launches/1" / HEARTBEAT
    heartbeat.touch()
    os.utime(heartbeat, (0, heartbeat.stat().st_mtime - 15))
    assert "may still run" in keepstep("job", "delete", job_id).stderr
