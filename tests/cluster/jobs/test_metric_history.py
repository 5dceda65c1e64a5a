"""A job's curves, from its ranks to REST."""

import pytest

from tests.cluster.conftest import Job, Server, wait_for
from tests.cluster.moving import expected_loss_curve, loss_curve

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


def test_a_short_job_has_all_steps_when_it_ends_and_its_retry_continues(server: Server) -> None:
    job = server.submit_script("measures", framework="plain", env={"STEPS": "20"})
    assert (job.wait()["state"], loss_curve(job)) == ("SUCCEEDED", expected_loss_curve(1, 20))
    changes = {"env.STEPS": "30", "env.FAULT": "25", "restart.max_user_errors": 0}
    retry = Job(server, server.post(f"/jobs/{job.id}/retry", {"set": changes}).raise_for_status().json()["id"])
    assert (retry.wait()["state"], loss_curve(retry), loss_curve(job)) == (
        "FAILED",
        expected_loss_curve(21, 25),
        expected_loss_curve(1, 20),
    )
    wait_for("the deletion", lambda: server.http.delete(f"/api/v1/jobs/{retry.id}").is_success)
    assert not retry.home.exists()
