"""What a user of one project can learn about, or take from, another one."""

import hashlib
import json
from pathlib import Path
from typing import Any

import httpx
import pytest

from api.security import auth
from orchestrator.jobs.model.states import JobState
from tests.api.archives import zipped
from tests.api.old_uploads import write_upload
from tests.api.pages.histories import store_trained_job
from tests.api.security.conftest import Team
from tests.api.server_state import change_job, store_checkpoints


@pytest.fixture
def eve(team: Team) -> httpx.Client:
    return team.add("eve", "submitter", "evil")


@pytest.fixture
def ann(team: Team) -> httpx.Client:
    return team.add("ann", "submitter", "vision")


def submit(team: Team, client: httpx.Client, **fields: Any) -> httpx.Response:
    return client.post("/jobs", json=team.server.spec(**fields))


def refused_fields(answer: httpx.Response) -> list[str]:
    assert answer.status_code == 422, answer.text
    return [error["field"] for error in answer.json()["errors"]]


def test_a_job_gets_its_users_project_and_name(team: Team, ann: httpx.Client, eve: httpx.Client) -> None:
    made = submit(team, ann).json()
    assert (made["project"], made["spec"]["project"], made["user"]) == ("vision", "vision", "ann")
    assert submit(team, eve, project="vision").status_code == 403
    assert refused_fields(submit(team, team.add("both", "submitter", "vision", "evil"))) == ["project"]
    assert team.server.submit()["project"] == "default"


def test_names_lists_and_idempotency_keys_do_not_cross(team: Team, ann: httpx.Client, eve: httpx.Client) -> None:
    made = [client.post("/jobs", json=team.server.spec(), headers={"Idempotency-Key": "k"}).json()["id"] for client in (ann, eve)]
    assert [[job["id"] for job in client.get("/jobs").json()["items"]] for client in (ann, eve)] == [[made[0]], [made[1]]]
    assert [client.post("/jobs/a job/cancel").json()["id"] for client in (ann, eve)] == made
    assert eve.get("/jobs", params={"project": "vision"}).json()["items"] == []


def test_usage_shows_only_own_projects(team: Team, eve: httpx.Client) -> None:
    store_trained_job(team.server)
    assert team.add("payer", "viewer", "*").get("/usage", params={"group_by": "project"}).json()["items"][0]["key"] == "default"
    assert eve.get("/usage").json()["items"] == []


@pytest.mark.slow
def test_checkpoints_and_outputs_of_another_project_cannot_be_named(
    team: Team, ann: httpx.Client, eve: httpx.Client, tmp_path: Path
) -> None:
    job = submit(team, ann).json()
    (record,) = store_checkpoints(team.server, job["id"], [5], 4)
    change_job(team.server, job["id"], state=JobState.CANCELLED, ended_at=1.0)
    (link := tmp_path.parent / f"{tmp_path.name}-link").symlink_to(record.url)
    ways = [record.url, f"file://{record.url}", str(link), f"simplecache::file://{record.url}", f"/usr/..{record.url}"]
    assert refused_fields(submit(team, eve, start_from={"job": job["id"]})) == ["start_from.job"]
    assert refused_fields(submit(team, eve, inputs={"x": {"job": job["id"], "output": "model"}})) == ["inputs.x"]
    for path in ways:
        assert refused_fields(submit(team, eve, start_from={"path": path})) == ["start_from.path"], path
        assert refused_fields(eve.post("/jobs/plan", json=team.server.spec(start_from={"path": path}))) == ["start_from.path"], path
    for path in (*ways, job["folder"], str(tmp_path / "storage"), str(tmp_path / "token"), "/", "/proc/1/environ"):
        assert refused_fields(submit(team, eve, inputs={"x": path})) == ["inputs.x"], path
    assert refused_fields(submit(team, eve, checkpoint={"storage": job["folder"]})) == ["checkpoint.storage"]
    assert team.add("ops", "operator").post("/jobs", json=team.server.spec(start_from={"job": job["id"]})).status_code == 403
    assert submit(team, ann, start_from={"job": job["id"]}).status_code == 201


def test_a_retry_cannot_carry_secrets_into_a_foreign_project(team: Team, ann: httpx.Client, eve: httpx.Client) -> None:
    job = submit(team, ann, secrets={"KEY": "hidden"}).json()["id"]
    change_job(team.server, job, state=JobState.CANCELLED, ended_at=1.0)
    assert ann.post(f"/jobs/{job}/retry", json={"set": {"project": "evil"}}).status_code == 403
    assert ann.post(f"/jobs/{job}/retry").json()["project"] == "vision"


def test_the_paths_of_a_project_are_its_own_and_its_only_ones(team: Team, ann: httpx.Client, eve: httpx.Client) -> None:
    team.server.http.post("/api/v1/projects/vision", json={"paths": ["/usr/share"]}).raise_for_status()
    asked = [(ann, "/usr/share/doc"), (ann, "/usr/lib"), (eve, "/usr/lib"), (eve, "/usr/share/doc"), (eve, "/usr")]
    assert [submit(team, client, inputs={"x": path}).status_code for client, path in asked] == [201, 422, 201, 422, 422]
    assert [project["paths"] for project in eve.get("/projects").json()["items"]] == [[], [], []]


def test_knowing_the_hash_of_a_bundle_is_not_enough(team: Team, ann: httpx.Client, eve: httpx.Client) -> None:
    code = zipped("train.py", "secret")
    sha, mate = hashlib.sha256(code).hexdigest(), team.add("mate", "submitter", "vision")
    ann.put(f"/bundles/{sha}", content=code).raise_for_status()
    assert [client.head(f"/bundles/{sha}").status_code for client in (ann, mate, eve)] == [200, 404, 404]
    assert [submit(team, client, bundle=sha).status_code for client in (ann, mate, eve)] == [201, 201, 422]
    typo = team.server.spec(bundle=sha, command=["python", "trian.py"])
    assert ["is not in the job" in client.post("/jobs/plan", json=typo).text for client in (ann, eve)] == [True, False]
    assert eve.put(f"/bundles/{sha}", content=b"other").status_code == 422
    assert refused_fields(submit(team, eve, bundle=sha, start_from={"path": "checkpoint"})) == ["bundle"]
    assert eve.post("/jobs", files={"spec": json.dumps(team.server.spec()), "code": code}).status_code == 201


def test_knowing_the_path_of_another_projects_upload_is_not_enough(team: Team, ann: httpx.Client, eve: httpx.Client) -> None:
    upload = write_upload(team.server.state_dir / "storage", {"a.txt": b"secret"})
    project = submit(team, ann).json()["project"]
    team.server.control.store.projects.add_owner(upload.name, f"project:{project}")
    assert submit(team, ann, inputs={"x": str(upload)}).status_code == 201
    for path in (upload, upload / "parts", upload.parent):
        assert refused_fields(submit(team, eve, inputs={"x": str(path)})) == ["inputs.x"]


@pytest.mark.slow
def test_a_poll_never_gets_another_users_page(team: Team, ann: httpx.Client, eve: httpx.Client) -> None:
    job = submit(team, ann, name="classified").json()["id"]
    own, foreign = team.browser("ann"), team.browser("eve")
    for path in ("/jobs", f"/jobs/{job}"):
        assert ["classified" in browser.poll(path).text for browser in (own, foreign)] == [True, False]
    team.server.http.post("/api/v1/users/ann", json={"projects": ["evil"]}).raise_for_status()
    assert "classified" not in own.poll("/jobs").text


@pytest.mark.parametrize("what", ["events", "logs"])
def test_a_stream_is_refused_to_strangers_and_ends_with_its_token(
    team: Team, ann: httpx.Client, eve: httpx.Client, monkeypatch: pytest.MonkeyPatch, what: str
) -> None:
    monkeypatch.setattr(auth, "RECHECK_S", 0.05)
    request = {"url": f"/jobs/{submit(team, ann).json()['id']}/{what}", "headers": {"Accept": "text/event-stream"}}
    request["params"] = {"follow": True} if what == "logs" else {}
    assert eve.get(**request).status_code == 404
    with ann.stream("GET", **request) as stream:
        assert stream.status_code == 200
        team.server.http.delete("/api/v1/users/ann").raise_for_status()
        with pytest.raises(httpx.RemoteProtocolError):
            stream.read()


def test_an_own_jobs_id_opens_only_its_folder_and_the_server_fetches_no_web_address(team: Team, ann: httpx.Client) -> None:
    job = submit(team, ann).json()["id"]
    for place in (f"s3://theirs/{job}", f"/usr/share/{job}", "http://169.254.169.254/latest", "s3://theirs/data?versionId=1"):
        assert refused_fields(submit(team, ann, checkpoint={"storage": place})) == ["checkpoint.storage"], place
    (work := Path(team.server.control.services.layout.jobs, job, "work")).mkdir(parents=True)
    (work / "a.txt").touch()
    assert submit(team, ann, inputs={"x": str(work)}).status_code == 201


@pytest.mark.slow
def test_a_link_does_not_replace_the_session_of_another_user(team: Team, ann: httpx.Client, eve: httpx.Client) -> None:
    browser = team.browser("ann")
    assert browser.get(eve.post("/login-links", json={}).json()["path"]).status_code == 403
    assert browser.get("/api/v1/me").json()["name"] == "ann"


def test_an_idempotency_key_reveals_no_job_of_a_project_that_its_user_has_left(team: Team, ann: httpx.Client, eve: httpx.Client) -> None:
    request = {"json": team.server.spec(), "headers": {"Idempotency-Key": "once"}}
    job = ann.post("/jobs", **request).json()["id"]
    team.server.http.post("/api/v1/users/ann", json={"projects": ["default"]}).raise_for_status()
    assert ann.post("/jobs", **request).status_code == 403
    assert eve.post(f"/jobs/{job}/cancel").status_code == 404
    assert [entry["user"] for entry in team.audit(target=job, action="JobCancel")] == ["eve"]


def test_a_link_cannot_hide_a_foreign_jobs_id_in_the_storage(
    team: Team, eve: httpx.Client, tmp_path_factory: pytest.TempPathFactory
) -> None:
    own = tmp_path_factory.mktemp("own")
    team.server.http.post("/api/v1/projects/evil", json={"paths": [str(own)]}).raise_for_status()
    link = own / team.server.submit()["id"]
    link.symlink_to(own)
    assert refused_fields(submit(team, eve, checkpoint={"storage": str(link)})) == ["checkpoint.storage"]
    assert submit(team, eve, checkpoint={"storage": str(link.rename(own / "runs"))}).status_code == 201


def test_a_second_scheme_does_not_hide_the_bucket_of_another_project(team: Team, ann: httpx.Client, eve: httpx.Client) -> None:
    team.server.http.post("/api/v1/projects/vision", json={"paths": ["s3://bucket/vision"]}).raise_for_status()
    own_login = {"AWS_REGION": "us-east-1"}  # so the server does not ask the bucket
    assert submit(team, ann, inputs={"x": "s3://bucket/vision/12:00"}, env=own_login).status_code == 201
    for url in ("s3://s3://bucket/vision", "s3://s3a://bucket/vision"):
        assert refused_fields(submit(team, eve, inputs={"x": url}, env=own_login)) == ["inputs.x"]
