"""What the commands, the API and the pages say about GPUs and node labels."""

from pathlib import Path

import pytest

from keepstep.client import Client
from orchestrator.jobs.model.states import JobState
from orchestrator.nodes.rules.plan import NodePlanInput, plan_nodes
from tests.api.cli.calls import job_file, keepstep
from tests.api.conftest import Running
from tests.api.monitoring import scrape
from tests.api.pages.conftest import Visitor
from tests.api.pages.page_text import read_figure, read_traces
from tests.api.server_state import change_job
from tests.simulation.clock import Dice, SimClock
from tests.simulation.cluster import SimCluster
from workers.contract.health import GpuUsage, Usage


@pytest.fixture
def cluster() -> SimCluster:
    cluster = SimCluster(SimClock(), Dice(1, faults=False), nodes=2)
    cluster.labels = {"node0": {"gpu_type": "NVIDIA H100 80GB HBM3", "rack": "r1"}}
    return cluster


def store_nodes(server: Running, cluster: SimCluster) -> None:
    store = server.control.store.nodes
    store.save(plan_nodes(NodePlanInput(store.records(), cluster.nodes()), server.control.clock.now()), None)


def test_nodes_show_their_type(server: Running, cluster: SimCluster, visitor: Visitor) -> None:
    store_nodes(server, cluster)
    assert [node["gpu_type"] for node in Client().nodes()] == ["NVIDIA H100 80GB HBM3", None]
    for text in (keepstep("node", "list").stdout, keepstep("node", "get", "node0").stdout, visitor.get("/nodes/node0").text):
        assert "NVIDIA H100 80GB HBM3" in text
        assert "rack=r1" in text
    assert "NVIDIA H100 80GB HBM3" in visitor.get("/nodes").text


def test_a_job_that_no_node_can_run_says_so_and_starts_when_one_joins(server: Running, cluster: SimCluster, tmp_path: Path) -> None:
    store_nodes(server, cluster)
    resources = {"gpus_per_node": 1, "gpu_type": "b200"}
    path = str(job_file(tmp_path, command=["train", "1000"], resources=resources))
    planned, submitted = keepstep("job", "plan", "-f", path), keepstep("submit", "-d", "-f", path)
    assert submitted.returncode == 0
    for text in (planned.stdout, submitted.stderr):
        assert "no node matches; GPU types: NVIDIA H100 80GB HBM3 (1 node)" in " ".join(text.split())
    cluster.node_ids.append("node2")
    cluster.labels["node2"] = {"gpu_type": "B200"}
    store_nodes(server, cluster)
    server.control.reconciler.once()
    assert Client().get(submitted.stdout.strip())["message"] == "starting on node2"
    assert keepstep("node", "cordon", "node2", "-r", "new fan").returncode == 0
    assert server.submit(resources=resources)["reason"] == "Queued"  # a cordon is temporary


def test_new_nodes_do_not_change_a_repeated_request(server: Running, cluster: SimCluster) -> None:
    def post(path: str, **body: object) -> int:
        return server.http.post(f"/api/v1/{path}", json=body, headers={"Idempotency-Key": path}).status_code

    spec = server.spec(name="a", resources={"gpus_per_node": 2})
    assert post("jobs", **spec) == 201
    job_id = Client().get("a")["id"]
    change_job(server, job_id, state=JobState.FAILED)
    assert post(f"jobs/{job_id}/retry") == 201
    store_nodes(server, cluster)
    assert (post("jobs", **spec), post(f"jobs/{job_id}/retry")) == (200, 200)
    assert post("jobs", **spec | {"resources": {"gpus_per_node": 2, "processes_per_node": 1}}) == 409


@pytest.mark.parametrize(
    ("given", "changes", "expected"),
    [({}, {}, (4, 57)), ({"processes_per_node": 1, "memory_gb": 2}, {}, (1, 2)), ({"memory_gb": 2}, {"memory_gb": None}, (4, 57))],
)
def test_a_retry_recomputes_the_resources_that_the_user_left_open(
    server: Running, cluster: SimCluster, given: dict[str, int], changes: dict[str, None], expected: tuple[int, int]
) -> None:
    store_nodes(server, cluster)
    job_id = server.submit(framework="pytorch", command="python /a.py", resources=given)["id"]
    change_job(server, job_id, state=JobState.FAILED)
    resources = Client().retry(job_id, changes={"resources": {"gpus_per_node": 4, **changes}})["spec"]["resources"]
    assert (resources["processes_per_node"], resources["memory_gb"]) == expected


def test_pages_and_prometheus_show_gpu_use(server: Running, cluster: SimCluster, visitor: Visitor) -> None:
    store_nodes(server, cluster)
    job_id = server.submit(command=["train", "1000"], resources={"gpus_per_node": 2})["id"]
    control = server.control
    control.reconciler.once()
    gpus = (GpuUsage(0, None, 90, 50, job_id=job_id), GpuUsage(1, None, 30, 50, job_id=job_id), GpuUsage(2, None, 0), GpuUsage(3))
    control.store.nodes.save_usage({"node0": Usage(gpus=gpus)}, control.lease.require(), control.clock.now())
    assert read_traces(server, f"/jobs/{job_id}")["heatmap"]["z"] == [[90], [30]]
    assert [line["y"] for line in read_figure(server, "/nodes/node0")["data"]] == [[90], [30], [0], [50], [50]]
    use = {tuple(dict(labels).values()): value for (name, labels), value in scrape(server).items() if "gpu_utilization" in name}
    assert use == {("0", job_id, "node0"): 0.9, ("1", job_id, "node0"): 0.3, ("2", "", "node0"): 0}
