"""Which Unix user the server chooses for a job."""

from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.client.errors import SettingsError
from orchestrator.accounts.rules import IsolationSupport
from orchestrator.accounts.service import project_users
from orchestrator.accounts.service.project_users import ProjectUsers
from orchestrator.jobs.model.entities import Job, JobEvent
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.lifecycle.group_spec import build_group_spec
from orchestrator.jobs.service.submission import new_job_id
from orchestrator.settings import load_server_settings
from tests.api.conftest import Running
from tests.api.security.conftest import Team
from tests.api.server_state import change_job, store_checkpoints
from tests.orchestrator.make import attempt
from workers.contract.group_spec import GroupSpec, UnixUser


def list_uids(server: Running) -> dict[str, int | None]:
    return {project["name"]: project["uid"] for project in server.http.get("/api/v1/projects").json()["items"]}


def store_job(server: Running, **fields: str) -> Job:
    """Store a job without a look at its project's user."""
    job = replace(server.control.services.jobs.job(server.submit()["id"]), id=new_job_id(), **fields)
    return server.control.store.add_job(job, JobEvent(job.id, 0.0, "Queued", ""), None, job.id)[0]


def choose_user(server: Running, job: Job) -> UnixUser | None:
    return ProjectUsers(server.control.store, server.control.services.layout, range(5000, 5001)).choose_user(job)


def retry_job(server: Running, job_id: str, changes: dict[str, str]) -> GroupSpec:
    """End a job and retry it. Return what the nodes get for the retry."""
    control = server.control
    change_job(server, job_id, state=JobState.FAILED)
    answer = server.http.post(f"/api/v1/jobs/{job_id}/retry", json={"set": changes})
    retry = control.services.jobs.job(answer.raise_for_status().json()["id"])
    spec = build_group_spec(retry, attempt(), control.services.layout)
    return ProjectUsers(control.store, control.services.layout, range(5000, 5001)).with_user(spec)


def pretend_root(monkeypatch: pytest.MonkeyPatch, *obstacles: str) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr(project_users, "inspect_isolation", lambda *_: IsolationSupport(True, obstacles=obstacles))


def test_jobs_may_run_as_root_while_all_users_are_admins(team: Team) -> None:
    team.add("ada", "admin")
    assert choose_user(team.server, store_job(team.server, user="ada")) is None
    assert list_uids(team.server) == {"default": None}


@pytest.mark.parametrize("role", ["viewer", "submitter", "operator"])
def test_jobs_of_admins_stop_running_as_root_once_a_non_admin_exists(team: Team, monkeypatch: pytest.MonkeyPatch, role: str) -> None:
    team.add("ann", role, "vision")
    job = store_job(team.server)
    pretend_root(monkeypatch)
    assert choose_user(team.server, job) == UnixUser("keepstep-5000", True, 5000, optional=False)


def test_an_admins_job_is_refused_with_the_remedy_until_the_others_are_removed(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    team.add("vic", "viewer")
    job = store_job(team.server)
    pretend_root(monkeypatch, "the storage is closed; move it")
    assert choose_user(team.server, job).refusal.endswith("the storage is closed; move it")
    team.server.http.delete("/api/v1/users/vic").raise_for_status()
    assert choose_user(team.server, job) is None


def test_admins_can_be_isolated_too(server: Running) -> None:
    users = ProjectUsers(server.control.store, server.control.services.layout, range(5000, 5001), isolate_admins=True)
    user = users.choose_user(store_job(server))
    assert (user.uid, user.optional, list_uids(server)) == (5000, False, {"default": 5000})


def test_each_project_of_a_submitter_gets_its_own_uid_and_keeps_it(team: Team) -> None:
    team.add("ann", "submitter", "typo")
    assert list_uids(team.server)["default"] is None
    team.add("olga", "operator", "*")
    team.server.http.post("/api/v1/projects/later").raise_for_status()
    uids = list_uids(team.server)
    assert len(set(uids.values()) - {None}) == 3
    team.server.http.delete("/api/v1/users/olga").raise_for_status()
    assert choose_user(team.server, store_job(team.server)).uid == uids["default"]


def test_the_code_of_a_removed_user_gets_a_uid_whoever_runs_it_and_wherever(server: Running) -> None:
    first = store_job(server, user="removed", project="old")
    retry = store_job(server, parent=first.id)
    assert choose_user(server, store_job(server, parent=retry.id)).uid == 5000


@pytest.mark.parametrize(
    ("old", "new", "is_trusted"), [("vision", "default", False), ("vision", "vision", True), ("default", "vision", True)]
)
def test_a_retry_takes_no_code_from_the_user_of_another_project(team: Team, old: str, new: str, is_trusted: bool) -> None:
    """Every member can change the image, the packages and the pickles in the folder of an admin's job."""
    team.add("ann", "submitter", "vision")
    first = team.server.submit(project=old)["id"]
    store_checkpoints(team.server, first, [10], 1)
    retry = retry_job(team.server, first, {"project": new})
    assert (retry.parent_url is not None) == is_trusted
    assert retry.origin.is_of_other_project != is_trusted
    assert retry_job(team.server, retry.job_id, {}).origin == retry.origin


@pytest.mark.parametrize("steps", [[], [10]])
def test_a_retry_does_not_look_for_its_original_in_a_new_storage(server: Running, tmp_path: Path, steps: list[int]) -> None:
    """Another user could create a folder of that name."""
    first = server.submit()["id"]
    store_checkpoints(server, first, steps, 1)
    retry = retry_job(server, first, {"checkpoint.storage": str(tmp_path / "scratch")})
    assert retry.parent_url == (f"{server.control.services.layout.jobs}/{first}" if steps else None)


@pytest.mark.parametrize("steps", [[], [10]])
def test_only_a_retry_that_resumes_keeps_the_seed(server: Running, steps: list[int]) -> None:
    first = server.submit()["id"]
    store_checkpoints(server, first, steps, 1)
    second_retry = retry_job(server, retry_job(server, first, {}).job_id, {})
    assert second_retry.first_job_id == (first if steps else None)


def test_a_chain_of_retries_continues_the_files_of_the_job_that_wrote_the_checkpoint(server: Running) -> None:
    first = server.submit()["id"]
    store_checkpoints(server, first, [10], 1)
    second = retry_job(server, retry_job(server, first, {}).job_id, {})
    assert second.continued_url == f"{server.control.services.layout.jobs}/{first}"
    store_checkpoints(server, second.job_id, [20], 1)
    assert retry_job(server, second.job_id, {}).continued_url == second.storage_url


def test_a_script_with_own_checkpoints_continues_the_last_job_that_ran(server: Running) -> None:
    first = server.submit(restart={"resume": {"when": "last.pt"}})["id"]
    change_job(server, first, started_at=1.0)
    second = retry_job(server, retry_job(server, first, {}).job_id, {})
    assert second.continued_url == f"{server.control.services.layout.jobs}/{first}"
    change_job(server, second.job_id, started_at=2.0)
    assert retry_job(server, second.job_id, {}).continued_url == second.storage_url


def test_a_retry_from_zero_or_from_start_from_continues_no_files(server: Running) -> None:
    source = server.submit()["id"]
    assert retry_job(server, source, {}).continued_url is None
    store_checkpoints(server, source, [10], 1)
    assert retry_job(server, server.submit(start_from={"job": source})["id"], {}).continued_url is None


def test_a_job_is_refused_when_no_uid_is_left(server: Running) -> None:
    assert choose_user(server, store_job(server, user="ann", project="a")).refusal is None
    assert "project_uids" in choose_user(server, store_job(server, user="ann", project="b")).refusal


@pytest.mark.parametrize("text", ["0-100", "6000-5000", "60000-70000", "5000", "70000-4294967295"])
def test_a_dangerous_uid_range_is_refused(tmp_path: Path, text: str) -> None:
    with pytest.raises(SettingsError, match=r"project_uids.*FIRST-LAST"):
        load_server_settings(tmp_path, project_uids=text)
