"""Data that a job needs is not deleted, expired, unpinned or damaged. Names stay inside their project."""

import os
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import httpx
import pytest
from sqlalchemy import update

from keepstep.client import Client
from orchestrator.database.statements import insert_job
from orchestrator.database.tables import EVENTS
from orchestrator.jobs.model.references import list_named_references, list_paths
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.service.deletion import RetentionLoop
from orchestrator.jobs.service.references import DataReferences
from orchestrator.jobs.service.submission import new_job_id
from tests.api.conftest import Running
from tests.api.security.conftest import Team
from tests.api.server_state import change_job, store_checkpoints
from tests.orchestrator.database.values import new_job, submitted
from tests.orchestrator.make import spec
from workers.checkpoint import catalog
from workers.checkpoint.damage import corrupt_byte
from workers.contract.messages import Origin

pytestmark = pytest.mark.slow


@dataclass
class SourceJob:
    """An active job of project a, with the output ``model``, and checkpoints of steps 10 and 20. ``newest``: the URL of step 20."""

    server: Running
    id: str
    folder: Path
    newest: str

    def post(self, action: str, **body: Any) -> httpx.Response:
        return self.server.http.post(f"/api/v1/jobs/{self.id}/{action}", json=body)

    def delete(self) -> httpx.Response:
        return self.server.http.delete(f"/api/v1/jobs/{self.id}")


@pytest.fixture
def source(server: Running, team: Team) -> SourceJob:
    team.add("ann", "submitter", "a")
    team.add("bob", "submitter", "b")
    job_id = server.submit(name="base", project="a")["id"]
    newest = store_checkpoints(server, job_id, [10, 20], 10)[-1].url
    folder = Path(newest).parents[1]
    (folder / "outputs/model").mkdir(parents=True)
    (folder / "outputs/model.json").write_text("{}")
    return SourceJob(server, job_id, folder, newest)


def end_job(server: Running, job_id: str) -> None:
    """End it three days ago, so that ``run_retention``, which keeps one day, may delete it."""
    change_job(server, job_id, state=JobState.FAILED, ended_at=time.time() - 3 * 86400)


def run_retention(server: Running) -> None:
    control = server.control
    with control.store._engine.begin() as connection:
        connection.execute(update(EVENTS).values(at=1.0))
    RetentionLoop(
        control.services.deletion,
        control.store,
        control.services.bundles,
        control.clock,
        1,
    ).once()


def store_job(server: Running, origin: Origin | None = None, **fields: Any) -> str:
    """Store a job without the checks of a submission."""
    job = replace(new_job(1), id=new_job_id(), spec=spec(**fields), origin=origin)
    references = DataReferences(server.control.store, server.control.services.layout).resolve_paths(list_paths(job.spec, origin))
    with server.control.store._engine.begin() as connection:
        insert_job(connection, job, submitted(job), None, {*references, *list_named_references(job.spec, origin)})
    return job.id


def conflict_text(answer: httpx.Response) -> str:
    assert answer.status_code == 409, answer.text
    return answer.text


def refusal(server: Running, **fields: Any) -> str:
    answer = server.http.post("/api/v1/jobs", json=server.spec(**fields))
    assert answer.status_code == 422, answer.text
    return answer.text


def test_a_path_into_a_job_keeps_it_from_deletion_and_expiry(server: Running, source: SourceJob, tmp_path: Path) -> None:
    end_job(server, source.id)
    (tmp_path / "into").symlink_to(source.folder.relative_to(tmp_path))
    (tmp_path / "data").mkdir()
    (source.folder / "out").symlink_to(tmp_path / "data")
    (tmp_path / "through").symlink_to(source.folder / "out")
    paths = [source.folder, f"file:///{source.folder}//outputs/", tmp_path / "data/../into/outputs", tmp_path / "through"]
    for fields in (
        *({"inputs": {"data": str(path)}} for path in paths),
        {"start_from": {"path": source.newest}},
    ):
        reader = server.submit(**fields)["id"]
        assert reader in conflict_text(source.delete())
        end_job(server, reader)
        retry = Client().retry(reader)["id"]
        run_retention(server)
        assert retry in conflict_text(source.delete())
        end_job(server, retry)
    run_retention(server)
    assert not source.folder.exists()


def test_storage_inside_a_job_is_refused(server: Running, source: SourceJob, tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(source.folder)
    nested = {"checkpoint": {"storage": str(source.folder / "own")}}
    for fields in (nested, {"checkpoint": {"storage": str(tmp_path / "link/new/own")}}):
        assert f"inside the folder of {source.id}" in refusal(server, **fields)


def test_a_url_into_a_job_in_a_bucket_keeps_it(server: Running) -> None:
    owner = store_job(server, checkpoint={"storage": "s3://bucket/runs/"})
    end_job(server, owner)
    reader = store_job(server, inputs={"data": f"s3a://bucket/runs//{owner}/outputs"})
    assert reader in conflict_text(server.http.delete(f"/api/v1/jobs/{owner}"))


def test_a_bundle_stays_for_its_code_and_for_a_checkpoint_in_it(server: Running) -> None:
    code, checkpoint, unused = (Path(server.control.services.layout.bundles, f"{digit * 64}.zip") for digit in "abc")
    code.parent.mkdir(parents=True, exist_ok=True)
    for bundle in (code, checkpoint, unused):
        bundle.touch()
        os.utime(bundle, (1, 1))
    store_job(server, Origin("", f"{checkpoint}/a.tar", 5), bundle=code.stem)  # a retry with new code
    run_retention(server)
    assert sorted(code.parent.iterdir()) == [code, checkpoint]


def test_a_needed_checkpoint_stays_pinned_and_is_not_pruned(server: Running, source: SourceJob) -> None:
    for fields in ({"start_from": {"job": source.id}}, {"start_from": {"path": source.newest}}, {"inputs": {"data": source.newest}}):
        source.post("checkpoints/10/pin").raise_for_status()
        source.post("checkpoints/20/pin").raise_for_status()
        reader = server.submit(**fields)["id"]
        source.post("checkpoints/10/unpin").raise_for_status()
        assert reader in conflict_text(source.post("checkpoints/20/unpin"))
        assert not catalog.remove_checkpoint(source.newest)
        end_job(server, reader)
        source.post("checkpoints/20/unpin").raise_for_status()
        assert "pin it first" in refusal(server, **fields)
        assert "pin it first" in server.http.post(f"/api/v1/jobs/{reader}/retry").text


def test_a_folder_that_an_active_job_prunes_is_no_input(server: Running, source: SourceJob) -> None:
    for folder in (source.folder, source.folder / "checkpoints"):
        assert f"after: [{{job: {source.id}}}]" in refusal(server, inputs={"data": str(folder)})
        server.submit(inputs={"data": str(folder)}, after=[{"job": source.id}])
    server.submit(inputs={"data": str(source.folder / "outputs")})


def test_a_retry_is_refused_if_its_start_is_gone(server: Running, source: SourceJob) -> None:
    end_job(server, source.id)
    by_id, by_path = (server.submit(start_from=start)["id"] for start in ({"job": source.id}, {"path": source.newest}))
    end_job(server, by_id)
    end_job(server, by_path)
    catalog.remove_checkpoint(source.newest)
    server.control.store.relist(source.id, [], [source.newest])
    assert "is removed by now" in conflict_text(server.http.post(f"/api/v1/jobs/{by_id}/retry"))
    assert "no checkpoint found" in server.http.post(f"/api/v1/jobs/{by_path}/retry").text


def test_the_drill_spares_a_pinned_or_needed_checkpoint(server: Running, source: SourceJob) -> None:
    change_job(server, source.id, state=JobState.RUNNING)
    source.post("checkpoints/20/pin").raise_for_status()
    with pytest.raises(ValueError, match="is pinned"):
        corrupt_byte(source.newest)  # what the coordinator calls
    assert catalog.verify_checkpoint(source.newest) is None
    assert "is pinned" in conflict_text(source.post("drills", fault="corrupt_checkpoint"))
    source.post("checkpoints/20/unpin").raise_for_status()
    reader = store_job(server, Origin("", source.newest, 20))
    assert reader in conflict_text(source.post("drills", fault="corrupt_checkpoint"))


def test_mentioning_a_job_does_not_keep_it(server: Running, source: SourceJob, tmp_path: Path) -> None:
    end_job(server, source.id)
    (download := tmp_path / source.id).mkdir()
    server.submit(project="b", labels={"job": source.id, "output": "model"}, inputs={"copy": str(download)})
    assert source.delete().status_code == 204


def test_a_refusal_hides_jobs_of_other_projects(server: Running, team: Team, source: SourceJob) -> None:
    end_job(server, source.id)
    reader = server.submit(project="b", start_from={"job": source.id})["id"]
    text = conflict_text(team.client(team.tokens["ann"]).delete(f"/jobs/{source.id}"))
    assert reader not in text
    assert "a job in another project" in text


def test_a_job_and_its_retry_know_that_their_checkpoint_is_of_another_project(server: Running, source: SourceJob) -> None:
    end_job(server, source.id)
    for project, expected in (("a", False), ("b", True)):
        first = server.submit(project=project, start_from={"job": source.id})["id"]
        end_job(server, first)
        retry = server.http.post(f"/api/v1/jobs/{first}/retry", json={}).json()["id"]
        for job in map(server.control.store.job, (first, retry)):
            assert job is not None
            assert job.origin == Origin(source.id, source.newest, 20, is_of_other_project=expected)


def test_a_name_in_a_spec_means_a_job_of_its_project(server: Running, source: SourceJob) -> None:
    end_job(server, source.id)
    inputs = {"inputs": {"data": {"job": "base", "output": "model"}}}
    uses = (inputs, {"start_from": {"job": "base"}}, {"after": [{"job": "base"}]})
    for fields in uses:
        assert "'base' in project default" in refusal(server, **fields)
        assert "'base' in project default" in server.http.post("/api/v1/jobs/plan", json=server.spec(**fields)).text
    server.submit(name="base", project="b")
    for fields in uses:
        assert source.id in str(server.submit(project="a", **fields))


def test_a_name_that_several_visible_projects_have_is_refused(server: Running, team: Team, source: SourceJob) -> None:
    end_job(server, source.id)
    server.submit(name="base", project="b")
    for method, action in (("GET", ""), ("GET", "/files"), ("GET", "/logs"), ("POST", "/cancel"), ("POST", "/retry")):
        assert "ambiguous_name" in conflict_text(server.http.request(method, f"/api/v1/jobs/base{action}"))
    assert team.client(team.tokens["ann"]).get("/jobs/base").json()["id"] == source.id
