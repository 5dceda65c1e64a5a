"""What the commands, the API and the pages say about GPU types and node labels."""

from __future__ import annotations

from pathlib import Path

import pytest

from keepstep.client import Client
from orchestrator.core.nodes.plan import NodeWorld, plan_nodes
from tests.api.cli.calls import job_file, keepstep
from tests.api.conftest import Running
from tests.api.pages.conftest import Visitor
from tests.simulation.clock import Dice, SimClock
from tests.simulation.cluster import SimCluster


@pytest.fixture
def cluster() -> SimCluster:
    cluster = SimCluster(SimClock(), Dice(1, faults=False), nodes=2)
    cluster.labels = {"node0": {"gpu_type": "NVIDIA H100 80GB HBM3", "rack": "r1"}}
    return cluster


def see_nodes(server: Running, cluster: SimCluster) -> None:
    store = server.control.store.nodes
    store.save(plan_nodes(NodeWorld(store.records(), cluster.nodes()), server.control.clock.now()), None)


def test_nodes_show_their_type(server: Running, cluster: SimCluster, visitor: Visitor) -> None:
    see_nodes(server, cluster)
    assert [node["gpu_type"] for node in Client().nodes()] == ["NVIDIA H100 80GB HBM3", None]
    for text in (keepstep("nodes").stdout, keepstep("node", "get", "node0").stdout, visitor.get("/nodes/node0").text):
        assert "NVIDIA H100 80GB HBM3" in text
        assert "rack=r1" in text
    assert "NVIDIA H100 80GB HBM3" in visitor.get("/nodes").text


def test_a_job_that_no_node_can_run_says_so_and_starts_when_one_joins(server: Running, cluster: SimCluster, tmp_path: Path) -> None:
    see_nodes(server, cluster)
    resources = {"gpus_per_node": 1, "gpu_type": "b200"}
    path = str(job_file(tmp_path, command=["train", "1000"], resources=resources))
    planned, submitted = keepstep("plan", "-f", path), keepstep("submit", "-d", "-f", path)
    assert submitted.returncode == 0
    for text in (planned.stdout, submitted.stderr):
        assert "no node matches; GPU types: NVIDIA H100 80GB HBM3 (1 node)" in " ".join(text.split())
    cluster.node_ids.append("node2")
    cluster.labels["node2"] = {"gpu_type": "B200"}
    see_nodes(server, cluster)
    server.control.reconciler.once()
    assert Client().get(submitted.stdout.strip())["message"] == "starting attempt 1 on node2"
    assert keepstep("node", "cordon", "node2", "-r", "new fan").returncode == 0
    assert server.submit(resources=resources)["reason"] == "Submitted"  # a cordon is temporary
