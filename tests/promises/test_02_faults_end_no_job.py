"""Promise 2: a fault of the infrastructure never ends a job. The job moves, shrinks or waits."""

from collections import defaultdict
from pathlib import Path

import pytest

from tests.promises import faults
from tests.promises.bare import train_bare
from tests.promises.cluster import DDP, ON_TWO_NODES, WALK, Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_a_job_survives_a_frozen_rank_a_hang_and_the_death_of_its_supervisors(cluster: Cluster) -> None:
    job = cluster.submit(DDP, timeouts={"deadlock_s": 2}, **ON_TWO_NODES)
    for number, fault in enumerate(("stop", "hang", "agent"), 1):
        job.wait_for_new_steps()
        cluster.client.drill(job.id, fault, rank=1)
        job.wait_for_recovery(number)
    faults.kill_at_once(faults.find_processes(cluster, "ray::"))
    job.wait_for_recovery(4)

    assert job.finish() == train_bare(DDP, ranks=2)
    assert job.steps().count(1) == 1


def test_more_kills_than_the_budget_allows_only_pause_a_job(cluster: Cluster) -> None:
    dies_three_times = "echo >> starts; if [ $(wc -l < starts) -le 3 ]; then kill -9 $$; fi"
    job = cluster.submit(dies_three_times, restart={"max_infrastructure": 1})

    assert job.wait_for_end()["state"] == "SUCCEEDED"


def test_a_script_with_its_own_checkpoints_waits_for_a_node_and_resumes(cluster: Cluster) -> None:
    resume = {"when": "epoch-*.pt", "args": ["{newest}"]}
    job = cluster.submit("python for_torchrun.py", hold_at=[8], restart={"resume": resume}, timeouts={"replace_s": 2}, **ON_TWO_NODES)
    job.wait_for_hold(8, ranks=2)
    cluster.cordon_all_nodes()
    faults.kill_node(cluster, job, rank=1)
    job.wait_for_state("PENDING")
    cluster.uncordon_all_nodes()

    assert job.finish() == train_bare("python for_torchrun.py", ranks=2)
    assert job.steps() == [*range(1, 9), *range(6, 16)]


def test_an_elastic_job_shrinks_and_grows_back_without_skipping_a_sample(cluster: Cluster) -> None:
    job = cluster.submit(f"{DDP} elastic", framework="pytorch", resources={"nodes": 2, "min_nodes": 1}, timeouts={"shrink_s": 0})
    job.wait_for_new_steps(10)
    cluster.cordon_all_nodes()
    faults.kill_node(cluster, job, rank=1)
    job.wait_for_recovery()
    job.wait_for_new_steps()
    assert len(job.ranks()) == 1
    cluster.uncordon_all_nodes()
    job.wait_until("it has two ranks again", lambda: len(job.ranks()) == 2)
    job.finish()

    samples_by_epoch = defaultdict(set)
    for step, *samples in job.noted_lines(0) + job.noted_lines(1):
        samples_by_epoch[(step - 1) // 5].update(samples)
    assert list(samples_by_epoch.values()) == [set(range(40))] * 80


def test_a_job_survives_the_loss_of_the_head(cluster: Cluster) -> None:
    job = cluster.submit(WALK, checkpoint={"every_steps": 5})
    job.wait_for_checkpoints(1)
    faults.kill_head(cluster)
    job.wait_for_recovery()

    assert job.finish() == train_bare(WALK)
    assert job.steps().count(1) == 1


def test_a_job_waits_for_storage_that_is_away(cluster: Cluster, tmp_path: Path) -> None:
    job = cluster.submit(WALK)
    job.wait_for_new_steps()
    folder = Path(job.get()["folder"])
    away = folder.rename(tmp_path / "away")
    folder.touch()
    faults.kill_rank(job, 0)
    job.wait_until("it waits for its storage", lambda: job.get()["reason"] == "StorageUnavailable")
    folder.unlink()
    away.rename(folder)

    assert job.finish() == train_bare(WALK)


def test_a_job_moves_although_a_file_was_added_to_its_input(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "first.txt").touch()
    job = cluster.submit(WALK, inputs={"corpus": str(tmp_path)}, checkpoint={"every_steps": 5})
    job.wait_for_checkpoints(1)
    (tmp_path / "second.txt").touch()
    faults.kill_node(cluster, job, rank=0)

    assert job.finish() == train_bare(WALK)
