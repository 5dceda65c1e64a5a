"""Faults at any moment of a training that evaluates between its steps: every evaluation is done, with the same result as without faults."""

import random
import time

import pytest

from tests.cluster.conftest import FINAL_STATES, Job, Server, weights_hash
from tests.cluster.disturbing import inject_fault

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


def submit_evaluating_job(server: Server) -> Job:
    checkpoint = {"every_steps": 40, "snapshot_every_steps": 1}
    return server.submit_script(
        "evaluates", checkpoint=checkpoint, timeouts={"deadlock_s": 2}, resources={"nodes": 2, "processes_per_node": 1}
    )


def evaluations(job: Job) -> set[str]:
    """Those that ended, with their result; one that is repeated is noted twice."""
    return set((job.home / "work" / "evaluations").read_text().splitlines())


@pytest.fixture(scope="module")
def undisturbed(shared_server: Server) -> tuple[str, set[str]]:
    job = submit_evaluating_job(shared_server)
    assert job.wait(200)["state"] == "SUCCEEDED"
    assert len(evaluations(job)) == 8
    return weights_hash(job), evaluations(job)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 20))])
def test_no_evaluation_is_lost(server: Server, undisturbed: tuple[str, set[str]], seed: int) -> None:
    rng = random.Random(seed)
    job = submit_evaluating_job(server)
    job.wait_step(1)
    faults = [(rng.choice(["kill", "kill", "both", "stop", "coordinator"]), rng.randrange(2)) for _ in range(rng.randint(2, 4))]
    for fault, rank in faults:
        time.sleep(rng.uniform(0.0, 2.0))
        if job.get()["state"] in FINAL_STATES:
            break
        inject_fault(job, fault, rank)
    ended = job.wait(200)
    assert (ended["state"], ended["attempt"], ended["message"]) == ("SUCCEEDED", 1, "all 2 ranks exited with code 0"), faults
    assert (weights_hash(job), evaluations(job)) == undisturbed, faults
