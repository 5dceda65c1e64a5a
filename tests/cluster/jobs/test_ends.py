"""A cancel at a bad moment leaves no process, actor, placement group or shared memory behind."""

import psutil
import pytest

from tests.cluster.conftest import Job, Server, kill, wait_for
from tests.freezer import Freezer

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


def assert_all_free(server: Server, job: Job) -> None:
    job.assert_nothing_left()
    assert not job.actors("Agent")
    wait_for("the coordinator is gone", lambda: not job.actors("Coordinator"), 3)  # Ray ends it a moment after it is asked to
    wait_for("Ray has all its resources back", lambda: all(n["free_cpus"] == n["cpus"] for n in server.get("/nodes")["items"]), 15)


def test_a_cancel_completes_although_a_process_hangs_in_the_kernel(server: Server, freezer: Freezer) -> None:
    job = server.submit_counter(resources={"processes_per_node": 1})
    wait_for("some steps", lambda: "step=8 " in job.log(0))
    pid = job.pid(0)
    freezer.freeze(pid)
    server.post(f"/jobs/{job.id}/cancel", {"force": True})
    stuck = wait_for("the job reports it", lambda: (now := job.get())["reason"] == "NeedsAction" and now, 120)
    assert stuck["state"] == "CANCELLING"
    assert f"processes [{pid}] on node" in stuck["message"]
    assert "hang in the kernel after SIGKILL" in stuck["message"]
    assert job.wait(120)["state"] == "CANCELLED"
    assert psutil.pid_exists(pid)
    freezer.thaw()
    assert_all_free(server, job)


def test_a_cancel_during_a_recovery_frees_all_resources(server: Server) -> None:
    job = server.submit_counter(timeouts={"grace_s": 1})
    wait_for("some steps", lambda: "step=8 " in job.log(0))
    kill(job.pid(1))
    assert server.post(f"/jobs/{job.id}/cancel").status_code in (200, 202)
    assert job.wait(30)["state"] == "CANCELLED"
    assert_all_free(server, job)
