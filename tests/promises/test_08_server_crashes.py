"""Promise 8: an acknowledged request survives a crash, and training survives the server."""

import os
import signal

import pytest

from tests.promises import faults
from tests.promises.bare import train_bare
from tests.promises.cluster import DDP, LIMIT_S, WALK, Cluster
from tests.waiting import wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_a_submit_and_a_cancel_survive_a_kill_right_after_their_answers(cluster: Cluster) -> None:
    cancelled = cluster.submit(WALK)
    cancelled.wait_for_new_steps()
    cluster.client.cancel(cancelled.id)
    submitted = cluster.submit(WALK)
    cluster.kill_server()
    cluster.start_server()

    assert cancelled.wait_for_end()["state"] == "CANCELLED"
    assert submitted.finish() == train_bare(WALK)
    assert submitted.steps() == list(range(1, 401))


def test_a_job_recovers_from_a_killed_rank_while_the_server_is_dead(cluster: Cluster) -> None:
    job = cluster.submit(WALK)
    job.wait_for_new_steps()
    pid = job.rank(0)["pid"]
    cluster.kill_server()
    os.kill(pid, signal.SIGKILL)
    goal = job.steps()[-1] + 10
    wait_for("it trains again", lambda: goal in job.steps())
    cluster.start_server()
    job.wait_for_new_steps()

    assert job.finish() == train_bare(WALK)
    assert [incident["cause"] for incident in job.incidents()] == ["signal"]


def test_a_spare_replaces_a_lost_node_while_the_server_is_dead(cluster: Cluster) -> None:
    job = cluster.submit(DDP, framework="pytorch", resources={"nodes": 2, "spare_nodes": 1})
    job.wait_until("it holds all three nodes", lambda: all(node["free_cpus"] < node["cpus"] for node in cluster.client.nodes()))
    job.wait_for_new_steps(10)
    node_processes = faults.list_node_processes(cluster, job, rank=1)
    cluster.kill_server()
    faults.kill_at_once(node_processes)
    goal = job.steps()[-1] + 10
    wait_for("it trains again", lambda: goal in job.steps(), LIMIT_S)
    cluster.start_server()

    assert job.finish() == train_bare(DDP, ranks=2)
    assert [incident["restored_from"] for incident in job.incidents()] == ["peer"]
