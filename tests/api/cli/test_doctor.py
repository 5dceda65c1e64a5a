"""`keepstep doctor` finds each kind of problem, names it, and suggests a fix."""

import json
import socket
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest
from cryptography.fernet import Fernet
from typer.testing import CliRunner

from api.cli import doctor
from api.joining import join_client
from keepstep.cli.main import app
from keepstep.client.discovery import ServerRecord
from orchestrator.accounts.model import Project, UserRole
from orchestrator.accounts.rules import IsolationSupport
from orchestrator.accounts.service.users import UserService
from orchestrator.cluster.processes.ray_node import MachineOptions
from orchestrator.database.engine import open_engine
from orchestrator.database.vault import FernetVault
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.maintenance import upgrade_database
from orchestrator.settings import ServerSettings, access_token, load_server_settings, secrets_keys
from orchestrator.state_folder import KEY_FILE
from tests.api.conftest import Running
from tests.orchestrator.database.values import new_job, submitted
from workers.system.clock import SteadyClock


@pytest.fixture
def settings(tmp_path: Path) -> ServerSettings:
    """Settings of a server that has run before, with a free port."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    made = load_server_settings(tmp_path / "state", port=port)
    upgrade_database(made)
    access_token(made)
    Path(made.storage).mkdir()
    return made


@pytest.fixture
def taken_port() -> Iterator[int]:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        yield taken.getsockname()[1]


def problems(settings: ServerSettings) -> dict[str, str]:
    found = doctor.examine_server(settings)
    assert [f.name for f in found] == list(doctor.CHECKS)
    assert all((f.remedy is None) == f.ok for f in found)
    return {f.name: f.detail for f in found if not f.ok and f.name not in ("open files", "shared memory")}  # those are the machine's


def test_a_healthy_installation_has_no_problems_and_stays_unchanged(settings: ServerSettings) -> None:
    before = sorted(settings.state_dir.rglob("*"))
    assert problems(settings) == {}
    assert [path for path in sorted(settings.state_dir.rglob("*")) if path.name not in ("keepstep.db-wal", "keepstep.db-shm")] == [
        path for path in before if path.name not in ("keepstep.db-wal", "keepstep.db-shm")
    ]


def test_before_the_first_start_nothing_is_missing_and_nothing_is_made(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    assert problems(load_server_settings(tmp_path / "new", port=port)) == {}
    assert not (tmp_path / "new").exists()


def test_secrets_that_no_key_opens_are_a_problem(settings: ServerSettings) -> None:
    engine = open_engine(settings.database_url)
    sealed = FernetVault(lambda make: secrets_keys(settings, make)).seal({"TOKEN": "hunter2hunter2"})
    job = new_job(1)
    SqlStore(engine).add_job(job, submitted(job), None, "h", sealed)
    engine.dispose()
    assert problems(settings) == {}
    key = settings.state_dir / KEY_FILE
    key.chmod(0o644)
    assert "other users can read" in problems(settings)["state folder"]
    key.write_text(Fernet.generate_key().decode())
    key.chmod(0o600)
    assert "does not have the key that encrypted them" in problems(settings)["secrets"]
    key.write_text("hunter2")
    assert "key 1 must be" in problems(settings)["secrets"]


def test_a_port_that_another_program_holds_is_a_problem(settings: ServerSettings, taken_port: int) -> None:
    assert set(problems(load_server_settings(settings.state_dir, port=taken_port))) == {"port"}


def test_a_file_that_is_not_a_database_is_a_problem(settings: ServerSettings) -> None:
    (settings.state_dir / "keepstep.db").write_bytes(b"not a database at all" * 99)
    assert "not a database" in problems(settings)["database"]


def test_a_cluster_that_does_not_answer_is_a_problem(settings: ServerSettings, taken_port: int) -> None:
    with socket.create_server(("127.0.0.1", 0)) as gone:
        port = gone.getsockname()[1]
    assert (
        "cannot connect to"
        in problems(load_server_settings(settings.state_dir, port=settings.port, ray_address=f"127.0.0.1:{port}"))["cluster"]
    )
    assert problems(load_server_settings(settings.state_dir, port=settings.port, ray_address=f"127.0.0.1:{taken_port}")) == {}
    for refused in (f"ray://127.0.0.1:{taken_port}", "127.0.0.1"):  # as by the server
        assert "cannot connect to" in problems(load_server_settings(settings.state_dir, port=settings.port, ray_address=refused))["cluster"]


def test_a_storage_that_is_a_file_is_a_problem(settings: ServerSettings, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    assert set(problems(load_server_settings(settings.state_dir, port=settings.port, storage=str(tmp_path / "file")))) == {"storage"}


def write_server_record(folder: Path, address: str) -> None:
    (folder / "server.json").write_text(json.dumps(asdict(ServerRecord(address, 1, 0.0))))


def test_a_running_server_must_be_ready(server: Running) -> None:
    port = int(server.address.rsplit(":", 1)[1])
    settings = load_server_settings(server.state_dir, port=port)
    write_server_record(server.state_dir, server.address)
    assert problems(settings)["server"].endswith("the reconciler has not finished its first pass")
    server.control.reconciler.once()
    assert "server" not in problems(settings)
    write_server_record(server.state_dir, "http://127.0.0.1:1")
    assert "does not answer" in problems(settings)["server"]


def test_the_exit_code_shows_the_result(settings: ServerSettings) -> None:
    runner = CliRunner()
    arguments = ["doctor", "--json", "--state-dir", str(settings.state_dir)]
    (settings.state_dir / "token").chmod(0o644)
    answer = runner.invoke(app, arguments)
    assert answer.exit_code == 1
    found = {item["name"]: item for item in json.loads(answer.stdout)["items"]}
    assert found["state folder"]["remedy"].startswith("run `chmod 600 ")
    plain = runner.invoke(app, ["doctor", "--state-dir", str(settings.state_dir)])
    assert "PROBLEM" in plain.stdout
    assert "state folder: run `chmod 600" in plain.stderr


def test_jobs_that_are_not_kept_apart_are_a_problem_once_a_user_is_no_admin(settings: ServerSettings) -> None:
    store = SqlStore(engine := open_engine(settings.database_url))
    users = UserService(store.accounts, SteadyClock(), lambda _: None)
    users.add("ada", UserRole.ADMIN, (), 1)
    assert problems(settings) == {}
    users.add("vic", UserRole.VIEWER, (), 1)
    engine.dispose()
    assert "Jobs of project default" in problems(settings)["isolation"]


def test_unix_users_need_a_cluster_with_tls(settings: ServerSettings, taken_port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("orchestrator.maintenance.read_accounts", lambda _: ([Project("vision", unix_user="bin")], []))
    monkeypatch.setattr("api.cli.doctor.inspect_isolation", lambda *_: IsolationSupport(switches_users=True))
    monkeypatch.setattr("orchestrator.cluster.tls.lacks_tls", lambda _: True)
    assert (
        "does not use TLS"
        in problems(load_server_settings(settings.state_dir, port=settings.port, ray_address=f"127.0.0.1:{taken_port}"))["isolation"]
    )


def node_summary(name: str, status: str, state: str = "READY", needs_action: bool = False) -> Any:
    return {"name": name, "status": status, "state": state, "needs_action": needs_action, "why": None}


def test_a_thousand_nodes_take_a_few_rows() -> None:
    late = node_summary("late", "warning") | {"why": "The clock is off by 9 s."}
    found = doctor.summarize_nodes([*(node_summary(f"n{n}", "healthy") for n in range(999)), late])
    assert [row.detail for row in found] == ["late: The clock is off by 9 s.", "n0, n1, n2 and 996 more"]


@pytest.mark.parametrize(
    ("node", "is_ok"),
    [
        (node_summary("has a warning", "warning"), False),
        (node_summary("lost", "lost", "UNREACHABLE", needs_action=True), False),
        (node_summary("sick", "drained", needs_action=True), False),
        (node_summary("shut down", "drained", "UNREACHABLE", needs_action=True), True),
        (node_summary("cordoned by a person", "cordoned"), True),
    ],
)
def test_a_node_that_is_out_on_purpose_is_no_problem(node: Any, is_ok: bool) -> None:
    (found,) = doctor.summarize_nodes([node])
    assert found.ok is is_ok


@pytest.mark.slow
def test_a_machine_that_has_joined_is_not_examined_as_a_server(tmp_path: Path, taken_port: int) -> None:
    state = tmp_path / "node"
    join_client.save_membership(
        state,
        join_client.StoredMembership(head=f"127.0.0.1:{taken_port}", ray_token="t", storage=str(tmp_path), machine=MachineOptions(gpus=0)),
    )
    found = {finding.name: finding.ok for finding in doctor.examine_all(load_server_settings(state))}
    assert [found.get(name) for name in ("node", "cluster", "storage", "monitoring", "database")] == [False, True, False, True, None]
