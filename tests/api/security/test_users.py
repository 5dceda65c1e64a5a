"""Tokens, the commands for people, and the audit log."""

import csv
import json
import stat
import time
from pathlib import Path
from typing import Any

import pytest

from api.security import credentials
from orchestrator.jobs.model.states import JobState
from tests.api.cli.calls import keepstep
from tests.api.security.conftest import Team
from tests.api.server_state import change_job


def as_json(*words: str, **environment: str) -> Any:
    done = keepstep(*words, "--json", **environment)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def test_a_token_is_stored_hashed_with_its_last_use(team: Team) -> None:
    ann = team.add("ann", "viewer")
    assert team.server.http.get("/api/v1/tokens").json()["items"][0]["last_used_at"] is None
    assert ann.get("/tokens").json()["items"][0]["last_used_at"] is not None
    assert not any(team.tokens["ann"].encode() in file.read_bytes() for file in team.server.state_dir.glob("keepstep.db*"))


@pytest.mark.slow
def test_a_token_ends_with_its_sessions_and_links(team: Team) -> None:
    ann, eve = team.add("ann", "viewer"), team.add("eve", "operator")
    first, second = ann.get("/tokens").json()["items"][0], ann.post("/tokens", json={"name": "ci", "days": 3000}).json()
    assert second["expires_at"] == first["expires_at"], "a token must not extend itself"
    browser, link = team.browser("ann"), ann.post("/login-links").json()["path"]
    assert [client.delete(f"/tokens/{first['id']}").status_code for client in (eve, ann)] == [404, 204]
    assert ann.get("/me").status_code == 401
    assert team.client(second["token"]).get("/me").status_code == 200
    assert (browser.get("/jobs").status_code, team.browser().get(link).status_code) == (303, 403)
    assert eve.post("/tokens", json={"name": "x", "user": "ann"}).status_code == 403


def test_a_token_expires(team: Team) -> None:
    token = team.server.http.post("/api/v1/users", json={"name": "ann", "role": "admin", "days": 1e-7}).json()["token"]
    time.sleep(0.02)
    assert team.client(token).get("/me").status_code == 401


@pytest.mark.slow
def test_a_login_link_signs_in_as_its_user_and_a_session_makes_no_tokens(team: Team) -> None:
    link, browser = team.add("ann", "viewer").post("/login-links").json()["path"], team.browser()
    browser.get(link)
    assert browser.get("/api/v1/me").json() == {"name": "ann", "role": "viewer", "projects": ["default"]}
    assert browser.post("/api/v1/tokens", json={"name": "x"}).json()["code"] == "token_required"


@pytest.mark.parametrize(("name", "status"), [("admin", 422), ("keepstep", 422), ("Ann", 422), ("ann", 409)])
def test_names_that_are_taken_or_unclear_are_refused(team: Team, name: str, status: int) -> None:
    team.add("ann", "viewer")
    assert team.server.http.post("/api/v1/users", json={"name": name, "role": "viewer"}).status_code == status


@pytest.mark.slow
def test_from_an_empty_server_to_a_user_who_has_logged_in(team: Team, tmp_path: Path) -> None:
    project = as_json("project", "set", "vision", "--quota", "4", "--quota", "H100:8", "--limit", "16")
    assert (project["quota"], project["limit"], "add up to 12 GPUs" in project["warning"]) == ({"any": 4, "H100": 8}, 16, True)
    assert as_json("project", "set", "vision", "--weight", "2")["quota"] == project["quota"]
    assert "limit: 1 is below the quota" in keepstep("project", "set", "vision", "--limit", "1").stderr
    token = as_json("user", "add", "ann", "--role", "submitter", "--project", "vision")["token"]
    laptop = {"KEEPSTEP_SERVER": "", "KEEPSTEP_TOKEN": "", "KEEPSTEP_STATE_DIR": str(tmp_path / "laptop")}
    refused = keepstep("user", "login", team.server.address, "--token", "ks_wrong", **laptop)
    assert (refused.returncode, "in clear" in refused.stderr) == (2, False)
    assert "in clear" in keepstep("user", "login", "http://other.invalid", "--token", " ", **laptop).stderr
    assert as_json("user", "login", team.server.address, "--token", token, **laptop)["name"] == "ann"
    assert stat.S_IMODE((tmp_path / "laptop" / "login.json").stat().st_mode) == 0o600
    assert [one["user"] for one in as_json("user", "token", "list", **laptop)["items"]] == ["ann"]
    assert "user ann has the role submitter, and may not manage users" in keepstep("user", "audit", **laptop).stderr
    assert "is not set" in keepstep("ls", **laptop | {"KEEPSTEP_SERVER": "http://other.invalid"}).stderr, "the token stays with its server"
    as_json("user", "logout", **laptop)
    assert keepstep("ls", **laptop).returncode == 2
    assert "still has the members ann" in keepstep("project", "remove", "vision").stderr
    for command in ("project list", "user list", "user token list", "user audit", "user remove ann", "project remove vision"):
        assert keepstep(*command.split()).returncode == 0, command


def test_user_set_changes_the_role(team: Team) -> None:
    team.add("ann", "viewer")
    assert as_json("user", "set", "ann", "--role", "operator")["role"] == "operator"


def test_a_token_from_the_command_works_until_it_is_revoked(team: Team) -> None:
    team.add("ann", "viewer")
    token = as_json("user", "token", "add", "laptop", "--user", "ann")
    assert keepstep("ls", KEEPSTEP_TOKEN=token["token"]).returncode == 0
    assert keepstep("user", "token", "revoke", token["id"]).returncode == 0
    assert keepstep("ls", KEEPSTEP_TOKEN=token["token"]).returncode == 2


@pytest.mark.slow
def test_the_audit_log_has_who_what_and_why_and_outlives_job_and_user(team: Team) -> None:
    ann = team.add("ann", "submitter", "vision")
    job = ann.post("/jobs", json=team.server.spec(secrets={"KEY": "hidden-value"})).json()["id"]
    as_json("cancel", "a job", "-r", "=wrong rate, für real", KEEPSTEP_TOKEN=team.tokens["ann"])
    assert ann.get(f"/jobs/{job}/events").json()["items"][-1]["message"] == "user ann cancelled the job"
    ann.post("/nodes/n1/cordon", json={"reason": "mine"})
    change_job(team.server, job, state=JobState.CANCELLED, ended_at=1.0)
    ann.delete(f"/jobs/{job}").raise_for_status()
    team.server.http.delete("/api/v1/users/ann").raise_for_status()
    assert [(e["action"], e["target"], e["project"], e["reason"], e["status"]) for e in team.audit(user="ann")] == [
        ("JobSubmit", job, "vision", "", 201),
        ("JobCancel", job, "vision", "=wrong rate, für real", 200),
        ("NodeCordon", "n1", "", "", 403),
        ("JobDelete", job, "vision", "", 204),
    ]
    admin = team.browser()
    admin.sign_in()
    exported = admin.get("/audit/export").text
    assert [json.loads(line) for line in exported.splitlines()][::-1] == team.audit()
    assert not any(secret in exported for secret in ("hidden-value", team.tokens["ann"]))
    assert "für real" in admin.get("/audit", params={"action": "JobCancel"}).text
    (row,) = csv.DictReader(keepstep("user", "audit", "--csv", "--action", "JobCancel").stdout.splitlines())
    assert not row["reason"].startswith("="), "a spreadsheet would run it"


def test_an_exec_is_recorded_with_its_command(team: Team, cluster: Any) -> None:
    ann, cluster.open_exec = team.add("ann", "submitter"), lambda *_: (0, "cat /etc/hosts")
    job = team.server.submit()["id"]
    change_job(team.server, job, state=JobState.RUNNING)
    ann.post(f"/jobs/{job}/execs", json={"command": ["cat", "/etc/hosts"]}).raise_for_status()
    assert [entry["detail"] for entry in team.audit(action="JobExec")] == ["user ann ran a command beside rank 0: cat /etc/hosts"]


@pytest.mark.slow
def test_failed_logins_are_recorded_but_cannot_fill_the_database(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    team.browser().sign_in("wrong")
    for _ in range(20):
        team.client("ks_" + "a" * 43).get("/me")
    assert [(e["user"], e["address"], e["status"]) for e in team.audit()] == [("", "127.0.0.1", 401)] * credentials.MAX_ENTRIES_PER_ADDRESS


def test_nothing_changes_unless_the_audit_log_takes_its_entry(team: Team) -> None:
    with team.server.control.store._engine.begin() as connection:
        connection.exec_driver_sql("DROP TABLE audit")
    assert team.server.http.post("/api/v1/jobs", json=team.server.spec()).status_code in (500, 503)
    assert team.server.control.store.open_jobs()[0] == []
