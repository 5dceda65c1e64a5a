"""A request for all jobs with a label reaches one project, and only with the right to act there."""

import pytest

from tests.api.security.conftest import Team

TUNE = {"label": "sweep=tune"}


@pytest.fixture
def job_by_project(team: Team) -> dict[str, str]:
    for project in ("own", "foreign"):
        team.add(f"{project}-viewer", "viewer", project)
    return {project: team.server.submit(project=project, labels={"sweep": "tune"})["id"] for project in ("own", "foreign")}


def test_a_submitter_cancels_only_in_their_project(team: Team, job_by_project: dict[str, str]) -> None:
    ann = team.add("ann", "submitter", "own")
    assert ann.post("/jobs/cancel", params=TUNE | {"project": "foreign"}).status_code == 404
    assert ann.post("/jobs/cancel", params=TUNE).json() == {"job_ids": [job_by_project["own"]]}
    assert [(entry["target"], entry["project"]) for entry in team.audit(user="ann")][-1] == ("sweep=tune", "own")


def test_an_operator_must_choose_the_project(team: Team, job_by_project: dict[str, str]) -> None:
    olga = team.add("olga", "operator", "own")
    assert olga.post("/jobs/cancel", params=TUNE).json()["code"] == "ambiguous_name"
    assert olga.post("/jobs/cancel", params=TUNE | {"project": "foreign"}).json() == {"job_ids": [job_by_project["foreign"]]}


@pytest.mark.usefixtures("job_by_project")
def test_an_operator_deletes_nothing_in_another_project(team: Team) -> None:
    assert team.add("olga", "operator", "own").delete("/jobs", params=TUNE | {"project": "foreign"}).status_code == 403


@pytest.mark.parametrize(("method", "path"), [("POST", "/jobs/cancel"), ("DELETE", "/jobs")])
def test_a_request_without_a_label_is_refused(team: Team, method: str, path: str) -> None:
    assert team.add("ada", "admin").request(method, path).status_code == 422
