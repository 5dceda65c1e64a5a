"""JAX jobs on real nodes: kills, blame, stops, and scripts that know nothing of KeepStep."""

import re
from pathlib import Path
from typing import Any

import pytest

from keepstep import Client
from tests.cluster.conftest import EXAMPLES, Job, Server, running_server, wait_for
from tests.cluster.disturbing import kill_nodes_of, post_node_action
from tests.cluster.inspecting import LOOPBACK, listening_ports
from tests.cluster.moving import node_of, wait_event

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]

UNMODIFIED = """
import time, jax
from jax.experimental.multihost_utils import process_allgather
jax.distributed.initialize()
print("ranks", process_allgather(jax.process_index()))
time.sleep(3600)
"""


def start_sharded_job(server: Server, **spec: Any) -> Job:
    job = server.submit_script("jax_shards", framework="jax", **spec)
    job.wait_step(5, 120)
    return job


def test_each_fault_is_blamed_on_its_rank_and_a_suspension_saves_the_last_step(server: Server) -> None:
    job = start_sharded_job(server, timeouts={"hang_s": 6}, restart={"max_user_errors": 3, "stop_on_nan": True})
    ranks = {job.pid(0), job.pid(1)}
    addresses = {address for address, _, process in listening_ports(server) if process.pid in ranks}
    assert set() < addresses <= set(LOOPBACK)
    for count, (fault, cause) in enumerate({"exit": "exit_code", "raise": "exception", "sleep": "hang"}.items(), 1):
        (job.home / "work" / fault).touch()
        incident = job.wait_recovered(count)
        assert (incident["cause"], incident["blamed_rank"]) == (cause, 1), incident
    assert len(incident["stacks"]) == 2

    with Client(state_dir=server.state_dir) as client:
        client.suspend(job.id)
        step = job.wait_state("SUSPENDED")["step"]
        assert re.findall(r"stopped=(\d+)", job.log(0) + job.log(1)) == [str(step)] * 2
        assert step in [checkpoint["step"] for checkpoint in job.items("checkpoints")]
        client.resume(job.id)
    job.wait_step(step + 5)
    assert len(job.items("incidents")) == 3
    job.assert_nan_rolls_back_once()
    assert job.items("incidents")[-1]["blamed_rank"] == 1


@pytest.mark.parametrize("command", [["python", "train.py"], ["sh", "-c", "python train.py"]], ids=["forked", "shell"])
def test_an_unmodified_script_finds_its_peers_and_ends_on_sigterm(server: Server, command: list[str]) -> None:
    job = server.submit({"train.py": UNMODIFIED}, framework="jax", command=command, resources={"nodes": 1, "processes_per_node": 2})
    wait_for("the ranks meet", lambda: all("ranks [0 1]" in job.log(rank) for rank in (0, 1)))
    server.post(f"/jobs/{job.id}/cancel", {"grace_s": 300}).raise_for_status()
    assert (job.wait()["state"], job.items("incidents")) == ("CANCELLED", [])
    job.assert_nothing_left()


def test_shards_survive_a_lost_node_and_a_change_of_size(tmp_path: Path) -> None:
    with running_server(tmp_path, nodes=3) as server:
        resources = {"nodes": 3, "min_nodes": 2, "processes_per_node": 1}
        job = start_sharded_job(
            server, resources=resources, checkpoint={"snapshot_every_steps": 1, "every_steps": 10**6}, timeouts={"shrink_s": 0}
        )
        name = node_of(job, 0)["name"]
        post_node_action(server, "cordon", name)
        kill_nodes_of(job, 0)
        incident = job.wait_recovered(1, 120)
        assert (incident["action"], incident["restored_from"]) == ("resize", "peer")
        post_node_action(server, "uncordon", name)
        assert wait_event(job, "NodesChanged", "Resumed").endswith("from other nodes' memory. Repeated 0 steps.")
        assert (len(job.items("ranks")), len(job.items("incidents"))) == (3, 1)


def test_the_script_of_the_guide_resumes_from_memory(server: Server, tmp_path: Path) -> None:
    blocks = dict(re.findall(r"```(python|yaml)\n(.*?)```", (EXAMPLES.parent / "docs" / "tutorial/jax.md").read_text(), re.S))
    (tmp_path / "train.py").write_text(blocks["python"])
    (tmp_path / "job.yaml").write_text(blocks["yaml"])
    with Client(state_dir=server.state_dir) as client:
        job = Job(server, client.submit(tmp_path / "job.yaml")["id"])
        job.wait_step(5, 120)
        client.drill(job.id, "kill", 1)
        assert job.wait_recovered(1)["restored_from"] == "memory"
        client.cancel(job.id)
    assert job.wait()["state"] == "CANCELLED"
    assert not {"StateChanged", "StateNotSaved", "WorkSkipped"} & set(job.reasons())
