"""A real training job and real kills: it always ends SUCCEEDED, no step is missing, and the record says what happened."""

from __future__ import annotations

import os
import signal

import pytest

from tests.cluster.conftest import ROUND_STEPS, Server, kill, wait_for
from tests.cluster.inspecting import assert_no_gap

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


def test_training_outlives_rank_agent_coordinator_all_of_these_and_server(server: Server) -> None:
    large = "x" * 120_000  # more than Ray sends with the order to make an actor
    job = server.training(checkpoint={"every_steps": 50}, env={"LARGE": large})
    job.wait_step(20)
    killed_at = kill(job.pid(1))
    incident = job.recovered(1)
    assert (incident["cause"], incident["signal"], incident["blamed_rank"], incident["class"]) == ("signal", 9, 1, "infrastructure")
    assert incident["restored_from"] == "memory"
    assert incident["lost_steps"] <= ROUND_STEPS
    assert incident["resumed_step"] == incident["last_step"] - incident["lost_steps"]
    assert incident["verification"] == "exact", incident["verification_detail"]
    assert set(incident["phases_ms"]) == {"detect", "stop", "launch", "load", "restore", "first_step"}
    assert sum(incident["phases_ms"].values()) == pytest.approx(incident["recovery_seconds"] * 1000, abs=5)
    assert incident["blamed_node"] in {n["id"] for n in server.get("/nodes")["items"]}
    assert killed_at - 0.01 <= os.path.getmtime(job.home / "logs/a1/g1")

    kill(job.actors("Agent")[0])
    assert job.recovered(2)["cause"] == "node_lost"

    kill(job.actors("Coordinator")[0])
    wait_for("the coordinator's return", lambda: job.messages("Notice", "leads the job"))
    assert job.get()["generation"] == 2, "the coordinator's death must not touch the ranks"

    for pid in (*job.actors("Coordinator"), *job.actors("Agent")):
        kill(pid)
    incident = job.recovered(3)
    assert (incident["cause"], incident["restored_from"]) == ("node_lost", "memory")
    assert len(job.messages("Notice", "leads the job")) == 2

    server.kill()
    server.up()
    job.wait_step(job.get()["step"] + 5)
    job.let_finish()
    ended = job.wait()
    assert (ended["state"], ended["reason"], ended["attempt"]) == ("SUCCEEDED", "Completed", 1)
    assert ended["generation"] == 3, "the server's death must not touch the ranks"
    assert_no_gap(job, ended["step"])
    job.assert_nothing_left()


INFRASTRUCTURE, KILLED = "infrastructure", int(signal.SIGKILL)


def test_drills_inject_real_faults_and_the_job_recovers(server: Server) -> None:
    job = server.training(timeouts={"deadlock_s": 2})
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
        incident = job.recovered(count)
        reported = tuple(incident[name] for name in ("cause", "signal", "exit_code", "blamed_rank", "class"))
        assert (reported, incident["drill"]) == (expected[fault], fault)
    job.let_finish()
    ended = job.wait()
    assert (ended["state"], ended["attempt"], ended["generation"]) == ("SUCCEEDED", 1, len(expected))
    assert_no_gap(job, ended["step"])
