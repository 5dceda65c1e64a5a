"""Promise 3: one fault at a time is recovered from memory. Everything else goes to the newest valid checkpoint, and says so.

The tests of promise 4 show this for a lost node, in each framework.
"""

import pytest

from tests.promises import faults
from tests.promises.bare import train_bare
from tests.promises.cluster import DDP, ON_TWO_NODES, WALK, Cluster

pytestmark = pytest.mark.cluster


def test_a_killed_rank_resumes_from_memory_with_default_settings(cluster: Cluster) -> None:
    job = cluster.submit(WALK)
    job.wait_for_new_steps(15)
    faults.kill_rank(job, 0)

    assert job.finish() == train_bare(WALK)
    assert job.steps().count(1) == 1
    assert [incident["restored_from"] for incident in job.incidents()] == ["memory"]


@pytest.mark.slow
def test_a_killed_rank_of_ddp_is_blamed_and_both_resume_from_memory(cluster: Cluster) -> None:
    job = cluster.submit(DDP, **ON_TWO_NODES)
    job.wait_for_new_steps(15)
    faults.kill_rank(job, 1)

    assert job.finish() == train_bare(DDP, ranks=2)
    assert job.steps().count(1) == 1
    (incident,) = job.incidents()
    assert incident["cause"] == "signal"
    assert incident["blamed_rank"] == 1
    assert incident["restored_from"] == "memory"


@pytest.mark.slow
def test_a_drain_moves_a_job_without_losing_a_step(cluster: Cluster) -> None:
    job = cluster.submit(WALK, checkpoint={"snapshot_every_steps": 1000}, restart={"verification": "skip"})
    job.wait_for_new_steps()
    drained = job.rank(0)["node_name"]
    cluster.run(f"node drain {drained} --reason maintenance")
    job.wait_until("it has moved", lambda: job.rank(0)["node_name"] != drained)

    assert job.finish() == train_bare(WALK)
    assert job.steps() == list(range(1, 401))


@pytest.mark.slow
def test_with_damaged_memory_a_job_uses_its_newest_checkpoint_and_says_so(cluster: Cluster) -> None:
    job = cluster.submit(WALK, hold_at=[18], checkpoint={"every_steps": 10, "snapshot_every_steps": 1})
    job.wait_for_hold(18)
    job.wait_for_checkpoints(1)
    faults.damage_weights(faults.list_shared_memory(job))
    faults.kill_rank(job, 0)

    assert job.finish() == train_bare(WALK)
    (incident,) = job.incidents()
    assert incident["restored_from"] == "storage"
    assert incident["lost_steps"] == 7
