"""What an admin hears about jobs that are not kept apart, and what the storage shows to the Unix users of projects."""

import os
import tempfile
from pathlib import Path

import pytest
from typer.testing import CliRunner

from keepstep.cli.main import app
from orchestrator.accounts.model import Project, UserRecord, UserRole
from orchestrator.accounts.rules import IsolationSupport, isolation_gaps
from orchestrator.storage import access
from tests.api.conftest import TOKEN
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
        ("operator", "*", False, ["project default run as the user of Ray", "all run as two"]),
    ],
)
def test_a_gap_is_named_if_a_user_could_use_it(role: str, project: str, object_store: bool, words: list[str]) -> None:
    gaps = isolation_gaps(PROJECTS, [UserRecord("ann", UserRole(role), (project,), 0.0)], IsolationSupport(False, object_store))
    assert all(part in gap for part, gap in zip(words, gaps, strict=True))


def test_an_obstacle_affects_all_projects_once_there_is_a_viewer() -> None:
    viewer = UserRecord("vic", UserRole.VIEWER, ("a",), 0.0)
    gaps = isolation_gaps(PROJECTS[:2], [viewer], IsolationSupport(True, obstacles=("it is closed",)))
    assert gaps == ["Jobs of the projects default, a will fail, because it is closed"]


@pytest.mark.parametrize(("uid", "words"), [(1000, "can read the admin's token"), (0, "set KEEPSTEP_STORAGE")])
def test_adding_a_submitter_says_what_that_means(team: Team, monkeypatch: pytest.MonkeyPatch, uid: int, words: str) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: uid)
    env = {"KEEPSTEP_SERVER": team.server.address, "KEEPSTEP_TOKEN": TOKEN}
    assert words in CliRunner().invoke(app, ["user", "add", "ann", "--role", "submitter"], env=env).stderr
    assert team.server.http.post("/api/v1/users", json={"name": "vic", "role": "admin"}).json()["warning"] == ""
    assert words in team.server.http.post("/api/v1/users/vic", json={"role": "operator"}).json()["warning"]


@pytest.mark.parametrize(("user", "words"), [("root", "without privileges"), ("daemon", "set KEEPSTEP_STORAGE")])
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
