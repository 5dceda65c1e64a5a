"""A job of the oldest release continues in this version, and survives the restore of a backup that is older than its attempt."""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.conftest import KEEPSTEP, Job, Server, running_server
from tests.releases.record import KEY, RELEASES

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


def run_db_command(state: Path, *arguments: Any) -> Any:
    done = subprocess.run([KEEPSTEP, "db", *arguments, "--json", "--state-dir", state], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


def job_named(server: Server, name: str) -> Job:
    return Job(server, server.get(f"/jobs/{name}")["id"])


def suspend(job: Job) -> None:
    job.server.post(f"/jobs/{job.id}/suspend").raise_for_status()
    job.wait_state("SUSPENDED")


def resume(job: Job) -> None:
    step = job.get()["step"]
    job.server.post(f"/jobs/{job.id}/resume").raise_for_status()
    job.wait_step(step + 2, 120)


def test_a_suspended_job_of_a_release_ends_like_its_twin_despite_a_restore(tmp_path: Path) -> None:
    (state := tmp_path / "state").mkdir(mode=0o700)
    shutil.copytree(RELEASES[0] / "storage", state / "storage")
    run_db_command(state, "restore", RELEASES[0] / "backup.db")
    with running_server(state, nodes=1, KEEPSTEP_SECRETS_KEY=KEY) as server:
        resume(job := job_named(server, "suspended"))
        run_db_command(state, "backup", tmp_path / "backup.db")
        newer = server.submit_counter(resources={"processes_per_node": 1})
        for _ in range(2):  # so that the backup's next attempt is older than the one that owns the folder
            suspend(job)
            resume(job)
        suspend(job)
        newer.wait_state("RUNNING")
        server.kill()
        done = run_db_command(state, "restore", tmp_path / "backup.db", "--force")
        assert (done["continuing"], done["unknown"]) == ([job.id], [newer.id])
        (job.home / "work" / "hurry").touch()
        server.up()
        assert (job.wait()["state"], job.items("incidents"), job.get()["warnings"]) == ("SUCCEEDED", [], [])
        assert (job.get()["attempt"], job.log(0).count("from step 0")) == (5, 1)
        assert job.get()["metrics"]["loss"] == pytest.approx(job_named(server, "finished").get()["metrics"]["loss"], rel=1e-3)
        assert server.http.get(f"/jobs/{job.id}").status_code == 200
        assert server.get(f"/jobs/{job.id}/ledger")
        newer.assert_nothing_left()
