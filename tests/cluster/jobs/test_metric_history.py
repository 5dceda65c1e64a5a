"""A job's curves survive real kills of everything that takes part in recording them."""

from __future__ import annotations

import pytest

from tests.cluster.conftest import Job, Server, kill, wait_for
from tests.cluster.disturbing import kill_everything
from tests.cluster.moving import curve, expected, wait_event
from workers.metrics.history import SegmentStore

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


def test_a_short_job_has_all_steps_when_it_ends_and_its_retry_continues(server: Server) -> None:
    job = server.script("measures", framework="plain", env={"STEPS": "20"})
    assert (job.wait()["state"], curve(job)) == ("SUCCEEDED", expected(1, 20))
    changes = {"env.STEPS": "30", "env.FAULT": "25", "restart.max_user_errors": 0}
    retry = Job(server, server.post(f"/jobs/{job.id}/retry", {"set": changes}).raise_for_status().json()["id"])
    assert (retry.wait()["state"], curve(retry), curve(job)) == ("FAILED", expected(21, 25), expected(1, 20))
    wait_for("the deletion", lambda: server.http.delete(f"/api/v1/jobs/{retry.id}").is_success)
    assert not retry.home.exists()


def test_one_curve_through_kills_of_rank_agent_coordinator_server_and_node(server: Server) -> None:
    checkpoint = {"snapshot_every_steps": 1, "every_steps": 100}
    job = server.script("measures", framework="plain", resources={"processes_per_node": 1}, checkpoint=checkpoint)
    wait_for("a curve while it runs", lambda: curve(job))
    kill(job.pid(0))
    job.recovered(1)
    kill(*job.actors("Agent"))
    job.recovered(2)
    kill(*job.actors("Coordinator"))
    wait_event(job, "Notice", "leads the job")

    step = job.get()["best_step"] + 100
    server.kill()
    wait_for("new steps without a server", lambda: SegmentStore(str(job.home)).page((), step)[0])
    server.up()
    before = curve(job)
    assert before == expected(1, len(before))

    wait_for("a new checkpoint", lambda: any(found["step"] > len(before) for found in job.items("checkpoints")))
    kill_everything(job, 0)
    job.recovered(3, 120)
    job.let_finish()
    ended = job.wait()
    assert (ended["state"], ended["attempt"], curve(job)) == ("SUCCEEDED", 2, expected(1, ended["step"]))
    generations = [value for _, value in curve(job, "generation")]
    assert (generations, len(set(generations))) == (sorted(generations), 4)
    job.assert_nothing_left()
    assert len(SegmentStore(str(job.home)).overview((), 0, 10_000, 10_000)["loss"]) == ended["step"]
