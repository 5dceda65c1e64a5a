"""A root server has no more rights in a job's folder than the job's project, whatever the job links, mounts or renames."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import httpx
import pytest

from orchestrator.accounts.model import Project
from orchestrator.jobs.model.states import JobState
from tests.api.security.conftest import Team
from tests.api.server_state import change_job, store_checkpoints
from tests.users import AS_NOBODY, NOBODY, needs_root

pytestmark = [pytest.mark.slow, needs_root]
SECRET = "the token of the admin"


@dataclass
class HostileJob:
    """An ended job whose storage belongs to its Unix user. ``private``: a folder of root, with the file ``work/token``."""

    owner: httpx.Client
    folder: Path
    private: Path

    def run(self, script: str) -> None:
        subprocess.run(["sh", "-ec", script], cwd=self.folder.parents[1], check=True, **AS_NOBODY)

    def download(self, path: str) -> httpx.Response:
        return self.owner.get(f"/jobs/{self.folder.name}/files/download", params={"path": path})

    def delete(self) -> httpx.Response:
        return self.owner.delete(f"/jobs/{self.folder.name}")


@pytest.fixture(params=[{"unix_user": "nobody"}, {"uid": NOBODY}], ids=["chosen user", "automatic user"])
def job(team: Team, open_place: Path, request: pytest.FixtureRequest) -> HostileJob:
    own = open_place / "own"
    own.mkdir()
    os.chown(own, NOBODY, NOBODY)
    private = open_place / "private"
    (private / "work").mkdir(parents=True)
    (private / "work/token").write_text(SECRET)
    (private / "work/token").chmod(0o640)
    private.chmod(0o700)
    team.server.control.store.projects.save(Project("evil", paths=(str(own),), **request.param), ())
    eve = team.add("eve", "submitter", "evil")
    job_id = eve.post("/jobs", json=team.server.spec(checkpoint={"storage": f"{own}/s"})).raise_for_status().json()["id"]
    change_job(team.server, job_id, state=JobState.CANCELLED, ended_at=1.0)
    job = HostileJob(eve, own / "s" / job_id, private)
    job.run(f"umask 077; mkdir -p {job.folder}/work; printf mine > {job.folder}/work/result")
    return job


@contextmanager
def mounted_in_user_namespace(source: Path, target: Path) -> Iterator[str]:
    """Yield the path under which others reach the mounts of an unprivileged process."""
    script = f"mkdir -p {target} && mount --bind {source} {target} && echo mounted && exec cat"
    command = ["unshare", "-Urm", "sh", "-c", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd="/", **AS_NOBODY) as process:
        assert process.stdout is not None
        if not process.stdout.readline():
            pytest.skip("this machine has no unprivileged user namespaces")
        yield f"/proc/{process.pid}/root"


def test_the_owner_downloads_and_deletes_even_locked_and_deep_folders(job: HostileJob) -> None:
    job.run(f"cd {job.folder}/work; mkdir -p locked/in {'d/' * 1500}; chmod 0 locked/in locked")
    listed = job.owner.get(f"/jobs/{job.folder.name}/files").json()["items"]
    assert [file["path"] for file in listed] == ["work/result"]
    assert job.download("work/result").text == "mine"
    assert job.delete().status_code == 204
    assert not job.folder.exists()


def test_a_link_into_the_jobs_own_mounts_leads_to_no_other_files(job: HostileJob) -> None:
    decoy = job.folder.parent.with_name("m")
    with mounted_in_user_namespace(job.private, decoy / job.folder.name) as root:
        job.run(f"rm -r s; ln -s {root}{decoy} s")
        assert job.download("work/token").status_code == 404
        assert job.delete().status_code == 204
    assert (job.private / "work/token").read_text() == SECRET


def test_a_hard_link_gives_no_rights(job: HostileJob) -> None:
    os.link(job.private / "work/token", job.folder / "work/token")  # without fs.protected_hardlinks, a job can do that itself
    answer = job.download("work/token")
    assert answer.status_code == 409
    assert "Permission denied" in answer.text


def test_an_export_has_only_the_jobs_rights(team: Team, job: HostileJob) -> None:
    [foreign] = store_checkpoints(team.server, team.server.submit()["id"], [5], numbers=3)
    planted = job.folder / "checkpoints" / Path(foreign.url).name
    job.run(f"mkdir -p {planted}")
    for file in Path(foreign.url).iterdir():
        file.chmod(0o600)
        os.link(file, planted / file.name)
    team.server.control.store.relist(job.folder.name, [replace(foreign, job_id=job.folder.name, url=str(planted))], ())

    answer = job.owner.get(f"/jobs/{job.folder.name}/checkpoints/5/export", params={"part": "w"})

    assert "Permission denied" in answer.text


def test_a_foreign_folder_does_not_become_the_jobs_by_its_name(job: HostileJob) -> None:
    job.private.rename(job.folder.with_name("dataset"))
    job.run(f"rm -r {job.folder}; mv s/dataset {job.folder}")
    for answer in (job.download("work/token"), job.delete()):
        assert answer.status_code == 503
        assert "belongs to user 0" in answer.text
    assert (job.folder / "work/token").read_text() == SECRET


def test_a_start_from_path_is_read_with_the_projects_rights(team: Team, job: HostileJob) -> None:
    (record,) = store_checkpoints(team.server, team.server.submit()["id"], [5], 4)
    copy = Path(shutil.copytree(record.url, job.folder.with_name("copy")))
    spec = team.server.spec(start_from={"path": str(copy)})
    assert "Unix user may not read it" in job.owner.post("/jobs", json=spec).text
    copy.chmod(0o755)
    assert job.owner.post("/jobs", json=spec).status_code == 201


def test_only_an_admin_chooses_a_root_of_storage(team: Team, open_place: Path) -> None:
    ann = team.add("ann", "submitter", "vision")
    spec = team.server.spec(checkpoint={"storage": f"{open_place}/runs"})
    (error,) = ann.post("/jobs", json=spec).json()["errors"]
    assert error["field"] == "checkpoint.storage"
    assert "keepstep project set vision --path" in error["message"]
    team.server.http.post("/api/v1/projects/vision", json={"paths": [str(open_place)]}).raise_for_status()
    assert ann.post("/jobs", json=spec).status_code == 201
