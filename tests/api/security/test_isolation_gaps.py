"""What an admin hears about jobs that are not kept apart, and what the storage shows to the Unix users of projects."""

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner

from keepstep.cli.main import app
from orchestrator.accounts.model import Project, UserRecord, UserRole
from orchestrator.accounts.rules import IsolationSupport, isolation_gaps
from orchestrator.accounts.service.users import UserService
from orchestrator.storage import access
from tests.api.conftest import TOKEN, NoCluster, Running, serving
from tests.api.security.conftest import Team
from tests.users import needs_root, open_to_nobody

PROJECTS = [Project("default"), Project("a", unix_user="one"), Project("b", unix_user="two"), Project("c", unix_user="two")]


@pytest.mark.parametrize(
    ("role", "project", "object_store", "words"),
    [
        ("admin", "*", True, []),
        ("viewer", "*", True, []),
        ("submitter", "a", False, []),
        ("submitter", "a", True, ["object store"]),
        ("submitter", "b", False, ["b, c all run as two"]),
        ("operator", "*", False, ["ann can read the admin's token", "all run as two"]),
    ],
)
def test_a_gap_is_named_if_a_user_could_use_it(role: str, project: str, object_store: bool, words: list[str]) -> None:
    gaps = isolation_gaps(PROJECTS, [UserRecord("ann", UserRole(role), (project,), 0.0)], IsolationSupport(False, object_store))
    assert all(part in gap for part, gap in zip(words, gaps, strict=True))


def test_an_obstacle_affects_all_projects_once_there_is_a_viewer() -> None:
    viewer = UserRecord("vic", UserRole.VIEWER, ("a",), 0.0)
    gaps = isolation_gaps(PROJECTS[:2], [viewer], IsolationSupport(True, obstacles=("it is closed",)))
    assert gaps == ["Jobs of the projects default, a wait, because they need a Unix user of their own, and it is closed"]


@pytest.fixture
def not_root(tmp_path: Path, upgraded: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Running]:
    """A server with default settings that cannot keep jobs apart."""
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with serving(tmp_path, upgraded, NoCluster(), trust_submitters=False) as running:
        yield running


def list_needs(server: Running) -> list[str]:
    return [item["message"] for item in server.http.get("/api/v1/status").raise_for_status().json()["needs_action"]]


@pytest.mark.parametrize("role", ["submitter", "operator"])
def test_without_root_a_user_who_runs_jobs_is_refused_with_both_remedies(not_root: Running, role: str) -> None:
    env = {"KEEPSTEP_SERVER": not_root.address, "KEEPSTEP_TOKEN": TOKEN}
    answer = CliRunner().invoke(app, ["user", "add", "ann", "--role", role], env=env)
    assert "as root" in str(answer.exception)
    assert "trust_submitters" in str(answer.exception)
    assert not_root.control.store.accounts.users() == []


@pytest.mark.parametrize("role", ["viewer", "admin"])
def test_without_root_no_user_becomes_a_submitter(not_root: Running, role: str) -> None:
    not_root.http.post("/api/v1/users", json={"name": "vic", "role": role}).raise_for_status()
    assert not_root.http.post("/api/v1/users/vic", json={"role": "submitter"}).json()["code"] == "cannot_isolate"
    assert not_root.control.store.accounts.user("vic").role == role


def test_without_root_a_submitter_stays_in_projects_with_a_unix_user(not_root: Running) -> None:
    not_root.control.store.projects.save(Project("a", unix_user="bin"), {"unix_user": "bin"})
    not_root.http.post("/api/v1/users", json={"name": "ann", "role": "submitter", "projects": ["a"]}).raise_for_status()
    assert not_root.http.post("/api/v1/users/ann", json={"projects": ["*"]}).json()["code"] == "cannot_isolate"
    assert not_root.http.post("/api/v1/projects/a", json={"unix_user": None}).json()["code"] == "cannot_isolate"


def test_an_existing_submitter_keeps_working_and_the_status_asks_for_the_fix(not_root: Running) -> None:
    UserService(not_root.control.store.accounts, not_root.control.clock, lambda _: None).add("ann", UserRole.SUBMITTER, (), 1)
    assert not_root.http.post("/api/v1/users/ann", json={"projects": ["vision"]}).is_success
    assert "trust_submitters" in list_needs(not_root)[0]


def test_an_admin_can_accept_submitters_without_root(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    team.add("ann", "submitter")
    assert list_needs(team.server) == []


def test_jobs_wait_while_their_user_cannot_reach_the_storage(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    server = team.server
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    remedy = f"`mv {server.state_dir}/storage /srv/keepstep`"
    job_id = server.submit()["id"]
    assert remedy in server.http.post("/api/v1/users", json={"name": "vic", "role": "viewer"}).json()["warning"]
    server.control.reconciler.once()
    waiting = server.control.store.job(job_id)
    assert (waiting.state, waiting.reason, waiting.attempt) == ("PENDING", "NeedsAction", 0)
    assert remedy in waiting.message
    assert remedy in server.control.services.planner.plan(waiting.spec).message
    assert [remedy in need for need in list_needs(server)] == [True]

    server.http.delete("/api/v1/users/vic").raise_for_status()
    server.control.reconciler.once()
    assert server.control.store.job(job_id).reason != "NeedsAction"
    assert list_needs(server) == []


@pytest.mark.parametrize(("user", "words"), [("root", "without privileges"), ("daemon", "keepstep up --storage")])
def test_a_unix_user_that_cannot_work_is_refused(team: Team, user: str, words: str) -> None:
    problem = team.server.http.post("/api/v1/projects/vision", json={"unix_user": user}).json()
    assert (problem["code"], words in problem["detail"]) == ("cannot_isolate", True)


@needs_root
def test_other_users_reach_only_what_is_shared_by_name_also_after_a_restart() -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as url:
        access.allow_traversal(url)
        shared, other, job = (Path(url, name) for name in ("uploads/shared", "uploads/other", "jobs/job"))
        for folder in (shared, other, job):
            folder.mkdir(mode=0o700)
            (folder / "file").touch()
        access.share_by_name(str(shared))
        access.restrict_storage(url)
        assert set(open_to_nobody(Path(url).rglob("*"))) == {job.parent, shared, shared / "file"}
        assert access.find_access_problem(url) is None
