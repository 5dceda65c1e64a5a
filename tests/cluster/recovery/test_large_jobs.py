"""Jobs with large shards lose ranks, agents, nodes and their coordinator. Their state must be that of an undisturbed run."""

import os
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import psutil
import pytest

from keepstep.protocol.node_files import NodeFiles
from tests.cluster.conftest import Job, Server, agent_of, running_server, wait_for
from tests.cluster.disturbing import inject_fault, kill_nodes_of, signal_rank
from tests.cluster.moving import assert_node_replaced, node_of
from tests.cluster.sharding import (
    RECOVERY_S,
    Kill,
    assert_exact,
    digests,
    end_training,
    kill_at_random,
    shm_folders,
    start_sharded_job,
    undisturbed_digests,
    wait_until_recovered,
)
from tests.workers.replication.ports import flip

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive, pytest.mark.timeout(7200)]
KILLS, SEED = int(os.environ.get("KILLS", "50")), int(os.environ.get("SEED", "0"))


def with_retries(kill: Kill) -> Kill:
    """Return a kill that tries again if a recovery has just ended the rank."""

    def hit(job: Job, rank: int) -> bool:
        with suppress(psutil.Error, KeyError):
            kill(job, rank)
            return True
        return False

    return lambda job, rank: wait_for("the kill", partial(hit, job, rank), RECOVERY_S)


LOCAL_KILLS: dict[str, Kill] = {
    "rank": lambda job, rank: signal_rank(job, rank, signal.SIGKILL),
    "agent": with_retries(lambda job, rank: agent_of(job.pid(rank)).kill()),
    "node": with_retries(kill_nodes_of),
    "coordinator": lambda job, rank: inject_fault(job, "coordinator", rank),
}


def restore_nodes(server: Server) -> None:
    wait_for("all nodes are back", lambda: [node["state"] for node in server.get("/nodes")["items"]] == ["READY"] * server.nodes, 180)
    server.clear_node_conditions()


@pytest.mark.soak
def test_random_kills_leave_the_training_exact(tmp_path: Path) -> None:
    with running_server(tmp_path, nodes=6) as server:
        job = start_sharded_job(server, 4, 100, checkpoint={"snapshot_every_steps": 1, "every_steps": 8}, resources={"spare_nodes": 1})
        kill_at_random(job, LOCAL_KILLS, KILLS, SEED, partial(restore_nodes, server))
        assert_exact(job)


def flip_bits(job: Job, rank: int, pattern: str) -> None:
    """Freeze the job, and flip one bit in each of these files on the rank's node."""
    for each in range(4):
        signal_rank(job, each, signal.SIGSTOP)
    time.sleep(5)  # for the last round
    (node,) = (folder for folder in shm_folders(job) if NodeFiles(folder).status_page(rank).exists())
    files = list(node.glob(pattern))
    assert files
    for file in files:
        flip(file, 20 * 10**6)


def restore_source_after(job: Job, kill: Callable[[], None]) -> str:
    """Return where the state came from. The kill comes a few steps after a checkpoint."""
    newest = job.get()["checkpoint_step"]
    job.wait_step(wait_for("a checkpoint", lambda: (step := job.get()["checkpoint_step"]) != newest and step, 120) + 3)
    kill()
    wait_until_recovered(job)
    restore_nodes(job.server)
    return str(job.items("incidents")[-1]["restored_from"])


def test_damaged_or_lost_snapshots_fall_back_to_a_peer_or_to_storage(tmp_path: Path) -> None:
    def damage_a_slot() -> None:
        flip_bits(job, 1, "snap-*")
        signal_rank(job, 1, signal.SIGKILL)

    def damage_parity() -> None:
        flip_bits(job, 0, "parity*")
        kill_nodes_of(job, 1)

    with running_server(tmp_path, nodes=6) as server:
        job = start_sharded_job(server, 4, 100, checkpoint={"snapshot_every_steps": 1, "every_steps": 10, "every_seconds": None})
        assert restore_source_after(job, damage_a_slot) == "peer"
        assert restore_source_after(job, damage_parity) == "storage"
        assert restore_source_after(job, partial(kill_nodes_of, job, 1, 2)) == "storage"
        assert any("ranks 1 to 2 at" in message for message in job.messages("StateUnusable", "back each other up"))
        assert_exact(job)


@pytest.mark.soak
def test_a_job_on_16_nodes_survives_the_loss_of_one(tmp_path: Path) -> None:
    with running_server(tmp_path, nodes=17) as server:
        job = start_sharded_job(server, 16, 8, env={"STEP_S": "3"}, resources={"spare_nodes": 1})
        lost = node_of(job, 5)["id"]
        kill_nodes_of(job, 5)
        job.wait_recovered(1, RECOVERY_S)
        assert_node_replaced(job, 1, lost)
        ended = end_training(job)
    # On two cores, 16 ranks that never pause would starve the processes of 17 nodes.
    with running_server(tmp_path / "undisturbed", nodes=1) as server:
        assert digests(job) == undisturbed_digests(server, ended)
