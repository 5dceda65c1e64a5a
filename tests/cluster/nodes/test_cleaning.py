"""A cluster outlives a machine that is almost out of memory, and the removal of all that it has in /tmp and /dev/shm."""

import shutil
from pathlib import Path

import pytest

from orchestrator.cluster import session
from orchestrator.cluster.processes import cluster_record, embedded_cluster
from tests.cluster.conftest import ROUND_STEPS, agent_of, kill, running_server, wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


def test_a_job_outlives_full_memory_and_cleaned_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setitem(session.LONG_RUN_SETTINGS, "RAY_memory_usage_threshold", "0.001")  # so Ray always finds the memory full
        cluster = embedded_cluster.start_cluster(tmp_path, nodes=2)
    with running_server(tmp_path) as server:
        assert server.cluster_id() == cluster.id
        job = server.submit_training(checkpoint={"every_steps": 20})
        job.wait_step(25, 120)
        for folder in cluster_record.cluster_folders(cluster):
            shutil.rmtree(folder, ignore_errors=True)
        assert job.wait_recovered(1, 120)["cause"] == "node_lost"
        step = job.get()["step"]
        wait_for("a new checkpoint", lambda: (job.get()["checkpoint_step"] or 0) > step)
        before = len(job.items("incidents"))
        for count in (before + 1, before + 2):  # Ray may have started one worker in advance
            kill(agent_of(job.pid(1)).pid)
            assert job.wait_recovered(count, 120)["lost_steps"] <= ROUND_STEPS
        job.let_finish()
        assert job.wait()["state"] == "SUCCEEDED"
        job.assert_nothing_left()
