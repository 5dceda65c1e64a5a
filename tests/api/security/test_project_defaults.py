"""The defaults and secrets of a project, over HTTP and the command line."""

import json
from pathlib import Path
from typing import Any

import httpx
import pytest

from api.pages.views import job_forms
from tests.api.cli.calls import job_file, keepstep
from tests.api.conftest import Running
from tests.api.security.conftest import Team

SECRET = "hunter2-hunter2"
DEFAULTS = {"priority": 70, "env": {"A": "a", "B": "b"}, "timeouts.run_hours": 5, "timeouts.grace_s": 7}


def set_project(server: Running, name: str = "default", **changes: Any) -> httpx.Response:
    answer = server.http.post(f"/api/v1/projects/{name}", json=changes)
    assert SECRET not in answer.text
    return answer


def test_the_fields_of_a_job_override_the_defaults_of_its_project(server: Running) -> None:
    set_project(server, defaults=DEFAULTS | {"env.C": "c"})
    spec = server.submit(priority=50, env={"A": "own"}, secrets={"C": SECRET}, timeouts={"run_hours": None})["spec"]
    assert (spec["priority"], spec["env"]) == (50, {"A": "own", "B": "b"})
    assert (spec["timeouts"]["run_hours"], spec["timeouts"]["grace_s"]) == (None, 7)


@pytest.mark.parametrize(("gpus", "gpu_type"), [(1, ["H100"]), (0, [])])
def test_a_default_gpu_type_applies_only_to_jobs_with_gpus(server: Running, gpus: int, gpu_type: list[str]) -> None:
    set_project(server, defaults={"resources.gpu_type": "H100"}).raise_for_status()
    assert server.submit(resources={"gpus_per_node": gpus})["spec"]["resources"]["gpu_type"] == gpu_type


def test_the_command_line_and_curl_give_the_same_job(server: Running, tmp_path: Path) -> None:
    state = ("--state-dir", str(server.state_dir))
    done = keepstep("project", "set", "default", "--default", "env.LR=1e-4", "--secret", "TOKEN", *state, TOKEN=SECRET)
    assert "default has defaults: env.LR=1e-4\ndefault has secrets: TOKEN" in done.stdout
    file = job_file(tmp_path)
    by_command = json.loads(keepstep("submit", "-d", "--json", "-f", str(file), *state).stdout)
    by_curl = server.http.post("/api/v1/jobs", files={"spec": file.read_bytes()}).json()
    assert by_command["spec"] == by_curl["spec"]
    assert (by_curl["spec"]["env"], by_curl["project_secrets"]) == ({"LR": "1e-4"}, ["TOKEN"])


def test_null_removes_an_entry_or_a_section(server: Running) -> None:
    set_project(server, defaults=DEFAULTS, secrets={"ONE": SECRET, "TWO": SECRET})
    project = set_project(server, defaults={"env.A": None, "timeouts": None}, secrets={"ONE": None}).json()
    assert (project["defaults"], project["secrets"]) == ({"priority": 70, "env.B": "b"}, ["TWO"])


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"defaults": {"priority": 101}}, "defaults.priority"),
        ({"defaults": {"resources.gpus": 1}}, "defaults.resources.gpus"),
        ({"defaults": {"priority": 1, "priority.x": 1}}, "defaults.priority.x"),
        ({"defaults": {"command": "true"}}, "defaults.command"),
        ({"defaults": {"secrets": {"TOKEN": SECRET}}}, "defaults.secrets"),
        ({"defaults": {"env.HF_TOKEN": SECRET}}, "defaults.env.HF_TOKEN"),
        ({"defaults": {"env.A": "a"}, "secrets": {"A": SECRET}}, "secrets"),
        ({"secrets": {"RANK": SECRET}}, "secrets.RANK"),
        ({"secrets": {SECRET: "TOKEN"}}, "secrets"),
        ({"secrets": {"TOKEN": [SECRET]}}, "secrets.TOKEN"),
        ({"secrets": {"TOKEN": SECRET * 2000}}, "secrets"),
    ],
)
def test_a_refusal_names_the_field_and_saves_nothing(server: Running, team: Team, changes: dict[str, Any], field: str) -> None:
    assert [error["field"] for error in set_project(server, "vision", **changes).json()["errors"]] == [field]
    assert "vision" not in server.http.get("/api/v1/projects").text
    assert SECRET not in str(team.audit())


def test_a_conflict_with_a_default_names_the_project(server: Running) -> None:
    set_project(server, defaults={"runtime.requirements": "requirements.txt"})
    assert "project default has defaults here" in server.http.post("/api/v1/jobs", json=server.spec()).text


def test_a_retry_gets_no_later_default(server: Running) -> None:
    parent = server.control.services.jobs.job(server.submit()["id"]).spec
    set_project(server, defaults=DEFAULTS)
    assert job_forms.parse_spec(server.control.services, job_forms.format_spec(parent), "", parent).priority == 50


def test_a_secret_is_stored_encrypted_and_never_shown(server: Running, team: Team) -> None:
    set_project(server, secrets={"TOKEN": SECRET})
    assert SECRET not in str(server.submit())
    assert team.audit(action="ProjectSet")[0]["detail"] == "secrets.TOKEN set"
    assert [path for path in server.state_dir.rglob("*") if path.is_file() and SECRET.encode() in path.read_bytes()] == []


def test_a_short_secret_gets_a_warning(server: Running) -> None:
    assert "can show PIN" in set_project(server, secrets={"PIN": "1234"}).json()["warning"]


def test_another_project_neither_sees_nor_gets_the_defaults_and_secrets(server: Running, team: Team) -> None:
    set_project(server, defaults=DEFAULTS, secrets={"TOKEN": SECRET})
    set_project(server, "speech", defaults={"priority": 10})
    sam = team.add("sam", "submitter", "speech")
    foreign = sam.get("/projects").json()["items"][0]
    assert (foreign["name"], foreign["defaults"], foreign["secrets"]) == ("default", {}, [])
    job = sam.post("/jobs", json=server.spec()).json()
    assert (job["priority"], job["spec"]["env"], job["project_secrets"]) == (10, {}, [])
