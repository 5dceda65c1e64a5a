"""Drills on a real training: no step is missing afterward, and each incident names its fault."""

import signal

import pytest

from tests.cluster.conftest import Server
from tests.cluster.inspecting import assert_no_gap

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


INFRASTRUCTURE, KILLED = "infrastructure", int(signal.SIGKILL)


def test_drills_inject_real_faults_and_the_job_recovers(server: Server) -> None:
    job = server.submit_training(timeouts={"deadlock_s": 2})
    expected = {
        "kill": ("signal", KILLED, None, 1, INFRASTRUCTURE),
        "stop": ("hang", None, None, 1, INFRASTRUCTURE),
        "hang": ("hang", None, None, 1, INFRASTRUCTURE),
        "oom": ("oom_killed", KILLED, None, 1, "out_of_memory"),
        "exit": ("exit_code", None, 35, 1, INFRASTRUCTURE),
        "agent": ("node_lost", None, None, None, INFRASTRUCTURE),
    }
    for count, fault in enumerate(expected, 1):
        job.wait_step((job.get()["step"] or 0) + 5)
        answer = server.post(f"/jobs/{job.id}/drills", {"fault": fault, "rank": 1})
        assert answer.status_code == 200, answer.text
        if "MemoryError instead" in answer.text:  # no small cgroup can be made here
            expected[fault] = ("exception", None, 1, 1, "out_of_memory")
        incident = job.wait_recovered(count)
        reported = tuple(incident[name] for name in ("cause", "signal", "exit_code", "blamed_rank", "class"))
        assert (reported, incident["drill"]) == (expected[fault], fault)
    job.let_finish()
    ended = job.wait()
    assert (ended["state"], ended["attempt"], ended["generation"]) == ("SUCCEEDED", 1, len(expected))
    assert_no_gap(job, ended["step"])
