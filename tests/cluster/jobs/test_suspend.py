"""A real training job is suspended and resumed. It holds no resources meanwhile, and loses no step."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.conftest import Job, Server, char_lm, wait_for, weights
from tests.cluster.disturbing import verb

pytestmark = pytest.mark.cluster


def free(server: Server) -> list[tuple[str, float, float]]:
    """What Ray has not given away."""
    return sorted((n["id"], n["free_cpus"], n["free_memory_gb"]) for n in server.get("/nodes")["items"])


def contents(folder: Path) -> dict[str, tuple[int, float]]:
    """Size and time of every file."""
    return {str(p): (p.stat().st_size, p.stat().st_mtime) for p in sorted(folder.rglob("*")) if p.is_file()}


@pytest.mark.slow
def test_a_suspended_job_frees_its_nodes_and_ends_with_the_weights_of_the_uninterrupted_one(server: Server, uninterrupted: str) -> None:
    before = wait_for("no other job holds anything", lambda: (now := free(server)) and now)
    job = char_lm(server)
    job.wait_step(20)
    assert free(server) != before
    assert verb(server, job.id, "suspend")["state"] == "RUNNING"
    assert verb(server, job.id, "suspend")["id"] == job.id
    rests = job.wait_state("SUSPENDED")
    assert rests["reason"] == "Suspended"
    assert f"it continues from the checkpoint of step {rests['best_step']}, its last step" in rests["message"]
    assert job.items("checkpoints")[0]["step"] == rests["checkpoint_step"] == rests["best_step"]
    assert {"CheckpointCommitted", "Suspended"} <= set(job.reasons())
    assert job.messages("Ending", "sent SIGTERM")
    assert job.messages("Ending", "exited within the grace period")
    job.assert_nothing_left()
    wait_for("the resources are back", lambda: free(server) == before, 15)

    server.kill()
    server.up()
    assert job.get()["state"] == "SUSPENDED"
    verb(server, job.id, "resume")
    ended = job.wait()
    assert (ended["state"], ended["attempt"], ended["best_step"]) == ("SUCCEEDED", 2, 120)
    assert ended["budgets"]["infrastructure"]["used"] == 0
    for rank in (0, 1):
        assert job.steps(rank) == sorted([*range(1, 121), rests["best_step"]]), "only the last step is repeated, to verify the resume"
    assert "ResumeVerified" in job.reasons()
    assert not list(job.home.glob("checkpoints/base-*"))
    assert weights(job) == uninterrupted
    job.assert_nothing_left()


@pytest.mark.exhaustive
def test_a_retry_of_an_ended_job_ends_with_the_weights_of_the_uninterrupted_one(server: Server, uninterrupted: str) -> None:
    parent = char_lm(server)
    wait_for("a checkpoint", lambda: parent.items("checkpoints"))
    verb(server, parent.id, "cancel")
    assert parent.wait()["reason"] == "Cancelled"
    before = contents(parent.home)
    made = verb(server, parent.id, "retry", 201)
    assert verb(server, parent.id, "retry")["id"] == made["id"]
    child = Job(server, made["id"])
    ended = child.wait()
    assert (ended["state"], ended["parent"], ended["origin"]["step"] >= 40) == ("SUCCEEDED", parent.id, True)
    assert child.steps(0)[0] == ended["origin"]["step"] + 1
    assert weights(child) == uninterrupted
    assert contents(parent.home) == before, "the folder of another job is only read"
    child.assert_nothing_left()
