"""A free node gets ready for a job as that job's Unix user, leaves nothing behind, and takes over."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.cluster.conftest import SCRIPTS, Server, agent_of, raylet_above, running_for_users, wait_for
from tests.cluster.moving import assert_replaced, finish
from tests.users import needs_root
from workers.system import memory_limits
from workers.system.processes import SHARED

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive, needs_root]


def list_leftovers(server: Server) -> list[object]:
    folders = SHARED.glob(f"*{server.cluster_id()}*/job-warm*")
    return [*folders, *(mark for mark in memory_limits.list_job_cgroups() if mark.startswith("job-warm"))]


def test_a_free_node_warms_up_and_takes_over(tmp_path: Path) -> None:
    with running_for_users(tmp_path, nodes=3) as server:
        server.add_submitter("ann", "*")
        server.storage.chmod(0o771)  # shared with the server's group, so ranks need another umask
        script = "import accelerate\n" + (SCRIPTS / "moves.py").read_text()
        job = server.submit({"train.py": script}, checkpoint={"snapshot_every_steps": 1}, secrets={"LOGIN": "not-for-imports"})
        job.wait_step(5, 180)
        used = [rank["node_id"] for rank in job.items("ranks")]
        (free,) = (node["name"] for node in server.get("/nodes")["items"] if node["id"] not in used)
        wait_for("the free node is warm", lambda: f"node {free} is warm for this job" in (server.state_dir / "server.log").read_text(), 180)
        with suppress(AssertionError):  # the next line names what is left
            wait_for("the warm-up has cleaned up", lambda: not list_leftovers(server))
        assert list_leftovers(server) == []

        rank = psutil.Process(job.pid(1))
        raylet = raylet_above(agent_of(rank.pid).pid)
        for process in (raylet, *raylet.children(recursive=True), rank):
            with suppress(psutil.NoSuchProcess):
                process.kill()
        assert_replaced(job, 1, used[1])
        assert psutil.Process(job.pid(1)).uids() != os.getresuid()
        assert "ColdStart" not in job.reasons()
        assert "Umask:\t0007" in Path(f"/proc/{job.pid(1)}/status").read_text()
        finish(job)
