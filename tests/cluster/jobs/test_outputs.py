"""A job's outputs, from the script to the user's folder."""

from pathlib import Path

import pytest

from keepstep.client.client import Client
from tests.cluster.conftest import running_server, wait_for
from tests.cluster.disturbing import kill_nodes_of
from tests.keepstep.snapshot.object_store import s3_url as s3_url  # a fixture
from workers.system.processes import USERS_TMP

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
SAVES_THEN_RESUMES = """import os, pathlib, time
saved = pathlib.Path(os.environ["KEEPSTEP_CHECKPOINT_DIR"], "step")
if os.environ["KEEPSTEP_GENERATION"] == "0":
    saved.write_text("7")
    print("saved")
    time.sleep(600)
pathlib.Path("w").write_text(saved.read_text())
print("done")
"""


def test_with_an_object_store_files_and_logs_outlive_their_node(s3_url: str, tmp_path: Path) -> None:
    with running_server(tmp_path / "state", KEEPSTEP_STORAGE="s3://bucket/all") as server, Client(state_dir=server.state_dir) as client:
        job = server.submit({"train.py": SAVES_THEN_RESUMES}, framework="plain", resources={"nodes": 1}, outputs={"model": "w"})
        wait_for("storage has the file and the log", lambda: client.files(job.id, "saved") and "saved" in server.log_tail(job, 0), 60)
        (USERS_TMP / job.id).rename(tmp_path / "lost disk")  # all nodes of this cluster are on one machine
        kill_nodes_of(job, 0)
        assert job.wait(120)["state"] == "SUCCEEDED"
        assert [line for line in server.log_tail(job, 0).splitlines() if line in ("saved", "done")] == ["saved", "done"]
        assert [path.read_text() for path in client.download(job.id, None, tmp_path / "results")] == ["7"]
        wait_for("nothing stays on the node", lambda: not (USERS_TMP / job.id).exists(), 30)
        job = server.submit({"train.py": SAVES_THEN_RESUMES}, framework="plain", resources={"nodes": 1})
        wait_for("it has a folder on the node", (USERS_TMP / job.id / "saved/step").exists, 60)
    assert not (USERS_TMP / job.id).exists(), "not even after `keepstep down --force`"
