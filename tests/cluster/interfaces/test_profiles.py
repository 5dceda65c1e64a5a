"""The bottleneck and the profiles of a real job, with a profiler that is slow, fails, or dies with its rank."""

from __future__ import annotations

import gzip
import json
import subprocess
from pathlib import Path

import pytest

from keepstep import Client
from keepstep.client.errors import ApiError
from orchestrator.adapters.ray.cluster.cluster_record import cluster_tmp_folder
from tests.cluster.conftest import KEEPSTEP, Job, Server

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
SECRET = "a-very-secret-value"


def assert_rank_1_is_slow(job: Job) -> None:
    assert job.server.get(f"/jobs/{job.id}/ledger")["verdict"]["message"].startswith("Rank 1 on node ")
    fast, slow = job.items("ranks")
    assert slow["own_work_seconds"] > 2 * fast["own_work_seconds"]
    assert fast["shares"]["communication"] > slow["shares"]["communication"]


def problem_with(fault: str, client: Client, job: Job) -> str | None:
    (job.home / "work" / fault).touch()
    job.wait_step(job.get()["step"] + 15)
    started = client.profile(job.id, 1)
    if fault == "slow":
        with pytest.raises(ApiError, match="already being profiled"):
            client.profile(job.id, 1)
    problem = client.wait_for_profile(job.id, started["id"])["problem"]
    (job.home / "work" / fault).unlink()
    job.wait_step(job.get()["step"] + 5)
    assert not list(cluster_tmp_folder(job.server.cluster_id()).glob("*/trace-*"))
    return problem


def test_profiles(server: Server, tmp_path: Path) -> None:
    job, client = (
        server.script("profiled", timeouts={"hang_s": 5, "deadlock_s": 2}, secrets={"KEY": SECRET}),
        Client(state_dir=server.state_dir),
    )
    job.wait_step(25)
    assert_rank_1_is_slow(job)
    with pytest.raises(ApiError, match="has ranks 0 to 1"):
        client.profile(job.id, 2)
    subprocess.run([KEEPSTEP, "profile", job.id, "--state-dir", server.state_dir], cwd=tmp_path, check=True)
    (file,) = tmp_path.iterdir()
    names = [event.get("name") for event in json.loads(gzip.decompress(file.read_bytes()))["traceEvents"]]
    assert names.count("DistributedDataParallel.forward") == 5

    problem = str(problem_with("raises", client, job))
    assert ("broken by" in problem, SECRET in problem) == (True, False)
    assert problem_with("slow", client, job) is None
    assert job.items("incidents") == []
    assert "the rank ended" in str(problem_with("dies", client, job))
    assert_rank_1_is_slow(job)
    assert "its own profiler" in str(problem_with("own", client, job))

    client.profile(job.id)  # the script ends during this one
    job.let_finish()
    assert (job.wait()["state"], len(job.items("incidents"))) == ("SUCCEEDED", 1)
    assert_rank_1_is_slow(job)
    last, *profiles = client.profiles(job.id)
    assert last["state"] != "RUNNING"
    assert [profile["state"] for profile in profiles] == ["FAILED", "FAILED", "READY", "FAILED", "READY"]
    assert client.download_profile(job.id, profiles[-1]["id"], tmp_path / "again").read_bytes() == file.read_bytes()
    job.assert_nothing_left()
