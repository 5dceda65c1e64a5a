"""The ledger of a job with an eventful life agrees with its incidents, attempts and events."""

from datetime import datetime

import pytest

from tests.cluster.conftest import Server, kill, wait_for
from tests.cluster.moving import node_of, start_movable_job, wait_event

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


def seconds_between(start: str, end: str) -> float:
    return (datetime.fromisoformat(end) - datetime.fromisoformat(start)).total_seconds()


def test_the_ledger_adds_up_after_five_kills_a_suspension_and_a_move(server: Server) -> None:
    job = start_movable_job(
        server, {"nodes": 1, "processes_per_node": 2}, checkpoint={"snapshot_every_steps": 10}, success={"steps": 10**5}
    )
    for count in range(1, 6):
        job.wait_step(job.get()["best_step"] + 12)
        kill(job.pid(count % 2))
        job.wait_recovered(count)

    end_at = wait_for("an estimated end", lambda: job.get()["estimated_end_at"])
    assert seconds_between(job.get()["created_at"], end_at) > 0.1 * 10**5  # each step sleeps for 0.1 s

    kill(*job.actors("Coordinator"))
    wait_event(job, "Notice", "leads the job")
    server.post(f"/jobs/{job.id}/suspend")
    job.wait_state("SUSPENDED")
    server.post(f"/jobs/{job.id}/resume")
    job.wait_step(job.get()["best_step"] + 5, 120)
    server.post(f"/nodes/{node_of(job, 0)['name']}/drain", {"reason": "a test"})
    wait_event(job, "NodesChanged", "Resumed")
    server.post(f"/jobs/{job.id}/cancel")
    steps = job.wait()["step"]

    ledger, incidents = server.get(f"/jobs/{job.id}/ledger"), job.items("incidents")
    buckets = ledger["buckets"]
    assert sum(buckets.values()) == pytest.approx(ledger["held_seconds"], abs=0.1)
    assert ledger["held_seconds"] == pytest.approx(
        sum(seconds_between(a["created_at"], a["ended_at"]) for a in job.items("attempts")), rel=0.1
    )
    recovering_s = buckets["recovery"] + buckets["repeated_steps"]
    assert recovering_s == pytest.approx(sum(i["recovery_seconds"] for i in incidents), rel=0.3)
    assert buckets["productive"] > 0.1 * steps * 0.8  # first steps are in other buckets
    assert min(buckets[name] for name in ("startup", "first_step", "communication", "checkpoint", "moving", "ending")) > 0
