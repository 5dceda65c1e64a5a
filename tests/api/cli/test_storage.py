"""Users see what jobs hold in storage, and delete only what they have chosen."""

import json
import os
import time
from pathlib import Path

import fsspec
import pytest

from keepstep.client import Client
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.model.storage_use import FolderSize
from orchestrator.jobs.store.folder_sizes import ACTIVE_EVERY_S, AFTER_SAVE_S, SETTLE_S
from orchestrator.storage.sizes import measure_folder
from tests.api.cli.calls import keepstep
from tests.api.conftest import Running
from tests.api.pages.conftest import Visitor
from tests.api.security.conftest import Team, team  # noqa: F401
from tests.api.server_state import change_job, store_checkpoints
from workers.storage.folders import open_folder

pytestmark = pytest.mark.slow
MB, DAY = 10**6, 86_400


def store_job(server: Running, state: JobState = JobState.SUCCEEDED, days_ago: float = 1, **fields: object) -> str:
    """Store a measured job with checkpoints of steps 10 and 20, of 1 MB each, and a file of 3 MB."""
    job_id = server.submit(**fields)["id"]
    store_checkpoints(server, job_id, [10, 20], MB // 8)
    (folder_of(server, job_id) / "work").mkdir()
    (folder_of(server, job_id) / "work/model.pt").write_bytes(os.urandom(3 * MB))
    change_job(server, job_id, state=state, attempt=1, checkpoint_step=20, ended_at=time.time() - days_ago * DAY if state.final else None)
    server.control.services.storage_use.measure_outdated()
    return job_id


def folder_of(server: Running, job_id: str) -> Path:
    return server.state_dir / "storage/jobs" / job_id


def megabytes(sizes: dict) -> tuple[int, int]:
    return round(sizes["checkpoint_bytes"] / MB), round(sizes["other_bytes"] / MB)


def list_steps(job_id: str) -> list[int]:
    return [checkpoint["step"] for checkpoint in Client().checkpoints(job_id)]


def list_ids() -> set[str]:
    return {job["id"] for job in Client().list()}


def test_usage_shows_what_each_job_and_project_holds(server: Running) -> None:
    job_id, _ = store_job(server), store_job(server)

    report = json.loads(keepstep("usage", "--storage", "--json").stdout)

    assert [megabytes(job) for job in report["items"]] == [(2, 3), (2, 3)]
    assert [megabytes(project) for project in report["projects"]] == [(4, 6)]
    assert job_id in keepstep("usage", "--storage").stdout


def test_users_see_only_the_storage_of_their_projects(server: Running, team: Team) -> None:  # noqa: F811
    ann = team.add("ann", "viewer", "own")
    team.add("bob", "viewer", "foreign")
    own, foreign = store_job(server, project="own"), store_job(server, project="foreign")

    report = ann.get("/storage").json()

    assert [job["id"] for job in report["items"]] == [own]
    assert [project["project"] for project in report["projects"]] == ["own"]
    assert ann.get("/storage", params={"job": foreign}).status_code == 404
    assert ann.delete(f"/jobs/{own}/checkpoints").status_code == 403


def test_a_folder_is_measured_again_until_its_job_has_ended(server: Running) -> None:
    running, just_ended = store_job(server, JobState.RUNNING), store_job(server, days_ago=SETTLE_S / 2 / DAY)
    store_job(server, days_ago=1)
    sizes = server.control.store.folder_sizes

    assert sizes.list_outdated(time.time()) == [just_ended]
    assert set(sizes.list_outdated(time.time() + ACTIVE_EVERY_S + 1)) == {running, just_ended}


def test_a_new_checkpoint_is_measured_soon(server: Running) -> None:
    running, sizes = store_job(server, JobState.RUNNING), server.control.store.folder_sizes
    committed_at = server.control.store.checkpoint(running, 20).committed_at

    sizes.save(running, FolderSize(), measured_at=committed_at - 1)
    assert sizes.list_outdated(committed_at + AFTER_SAVE_S) == [running]
    sizes.save(running, FolderSize(), measured_at=committed_at + 1)
    assert sizes.list_outdated(committed_at + 2 * AFTER_SAVE_S) == []


def test_links_add_nothing_to_a_size(tmp_path: Path) -> None:
    (work := tmp_path / "job/work").mkdir(parents=True)
    (tmp_path / "dataset").write_bytes(os.urandom(5 * MB))
    (work / "model.pt").write_bytes(os.urandom(MB))
    (work / "best.pt").hardlink_to(work / "model.pt")
    (work / "data").symlink_to(tmp_path)

    assert measure_folder(open_folder(str(work.parent))) == (0, pytest.approx(MB, rel=0.05))


def test_a_bucket_is_measured_too() -> None:
    fsspec.filesystem("memory").pipe(
        {"/sized/job/checkpoints/step/arrays": b"12345", "/sized/job/logs/0": b"123", "/sized/job-2/log": b"1"}
    )

    assert measure_folder(open_folder("memory://sized/job")) == (5, 3)


def test_deleting_checkpoints_keeps_pins_and_other_files(server: Running) -> None:
    job_id = store_job(server)
    keepstep("job", "checkpoints", "pin", job_id, "10")

    assert keepstep("job", "delete", job_id, "--checkpoints").returncode == 0

    assert list_steps(job_id) == [10]
    assert keepstep("job", "checkpoints", "verify", job_id, "10").returncode == 0
    assert megabytes(Client().storage(job_id)["items"][0]) == (1, 3)


def test_a_retry_does_not_start_over_after_the_checkpoints_are_deleted(server: Running) -> None:
    job_id = store_job(server, JobState.FAILED)
    Client().delete_checkpoints(job_id)

    assert server.http.post(f"/api/v1/jobs/{job_id}/retry", json={}).json()["code"] == "no_sound_checkpoint"
    assert "step 20" not in keepstep("get", job_id).stdout


def test_checkpoints_stay_while_their_job_runs_or_a_retry_needs_them(server: Running) -> None:
    running, retried = store_job(server, JobState.RUNNING), store_job(server, JobState.FAILED)
    Client().retry(retried)

    codes = [server.http.delete(f"/api/v1/jobs/{job_id}/checkpoints").json()["code"] for job_id in (running, retried)]

    assert codes == ["job_not_final", "checkpoint_in_use"]
    assert list_steps(running) == list_steps(retried) == [20, 10]


def test_no_job_may_start_from_a_checkpoint_that_is_being_deleted(server: Running) -> None:
    job_id = store_job(server, JobState.FAILED)
    urls, _ = server.control.store.references.begin_checkpoint_deletion(job_id)

    assert server.http.post(f"/api/v1/jobs/{job_id}/retry", json={}).status_code == 409
    assert "being deleted" in server.http.post("/api/v1/jobs", json=server.spec(start_from={"path": urls[0]})).json()["detail"]


def test_jobs_are_deleted_by_state_and_age_only_after_a_yes(server: Running) -> None:
    old, pinned = store_job(server, JobState.FAILED, days_ago=40), store_job(server, JobState.FAILED, days_ago=40)
    others = {store_job(server, JobState.FAILED, days_ago=20), store_job(server, JobState.SUCCEEDED, days_ago=40)}
    keepstep("job", "checkpoints", "pin", pinned, "10")
    command = ("job", "delete", "--state", "failed", "--older-than-days", "30")

    assert json.loads(keepstep(*command, "--dry-run", "--json").stdout) == {"job_ids": [old]}
    assert "--yes" in keepstep(*command).stderr
    assert list_ids() == {old, pinned, *others}
    assert f"skipped {pinned}" in keepstep(*command, "--yes").stderr
    assert list_ids() == {pinned, *others}


def test_a_preview_has_each_state_but_no_job_that_another_needs(server: Running) -> None:
    cancelled, failed, retried = (store_job(server, state) for state in (JobState.CANCELLED, JobState.FAILED, JobState.FAILED))
    Client().retry(retried)

    preview = keepstep("job", "delete", "--state", "FAILED", "--state", "CANCELLED", "--dry-run", "--json")

    assert set(json.loads(preview.stdout)["job_ids"]) == {cancelled, failed}


def test_a_label_in_several_projects_needs_the_project(server: Running, team: Team) -> None:  # noqa: F811
    team.add("ann", "viewer", "a", "b")
    jobs = [store_job(server, project=project, labels={"study": "lr"}) for project in ("a", "b")]

    assert "--project" in keepstep("job", "delete", "--label", "study=lr", "--checkpoints", "--yes").stderr
    assert all(map(list_steps, jobs))


@pytest.mark.parametrize("options", [(), ("--user", ""), ("--state", ""), ("--state", "RUNNING"), ("--checkpoints",)])
def test_an_empty_choice_deletes_nothing(server: Running, options: tuple[str, ...]) -> None:
    job_id = store_job(server)

    assert keepstep("job", "delete", "--yes", *options).returncode == 2
    assert list_steps(job_id) == [20, 10]


def test_the_pages_show_sizes_and_delete_checkpoints(server: Running) -> None:
    job_id, running = store_job(server), store_job(server, JobState.RUNNING)
    with Visitor(server.address) as visitor:
        visitor.sign_in()
        assert "In storage, as measured" in visitor.get(f"/jobs/{running}/checkpoints").text
        assert f"/jobs/{job_id}/checkpoints" in visitor.get("/usage").text
        assert "1.9 MiB of checkpoints" in visitor.get(f"/jobs/{job_id}/checkpoints").text

        visitor.submit(f"/jobs/{job_id}/delete-checkpoints")

    assert list_steps(job_id) == []
    assert (folder_of(server, job_id) / "work/model.pt").exists()
