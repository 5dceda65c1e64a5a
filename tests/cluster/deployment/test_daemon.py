"""The embedded Ray cluster: it is found again, runs beside others, and leaves no trace."""

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest

from keepstep.client.errors import SettingsError
from orchestrator.cluster import session
from orchestrator.cluster.connection import RayCluster
from orchestrator.cluster.processes import cluster_record, embedded_cluster
from orchestrator.errors import Unavailable
from orchestrator.nodes.model.node import NodeState
from tests.cluster.conftest import wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


def _processes_of(cluster: cluster_record.ClusterRecord) -> set[psutil.Process]:
    return cluster_record.list_cluster_processes(cluster.id)


def _find_process(cluster: cluster_record.ClusterRecord, *signs: str) -> psutil.Process:
    (found,) = [process for process in _processes_of(cluster) if all(sign in _command(process) for sign in signs)]
    return found


def _command(process: psutil.Process) -> str:
    """Return its words, or nothing if it has just ended."""
    try:
        return " ".join(process.cmdline())
    except psutil.NoSuchProcess:
        return ""


def _leftovers(cluster: cluster_record.ClusterRecord) -> list[object]:
    folders = [Path(cluster.temp_dir), cluster_record.cluster_shm_folder(cluster.id), cluster_record.cluster_tmp_folder(cluster.id)]
    return [*_processes_of(cluster), *(folder for folder in folders if folder.exists())]


LABELS = {"local-1": {"gpu_type": "NVIDIA H100 80GB HBM3", "rack": "a"}, "local-2": {"gpu_type": "A10"}}


@pytest.fixture(scope="module")
def state_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("a")


@pytest.fixture(scope="module")
def cluster(state_dir: Path) -> Iterator[cluster_record.ClusterRecord]:
    os.environ["RAY_ADDRESS"] = "127.0.0.1:1"  # a stale one of the caller must not matter
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("CUDA_VISIBLE_DEVICES", "0,1,2,3,4,5")  # a machine with fewer real GPUs would refuse
        cluster = embedded_cluster.start_cluster(state_dir, nodes=2, gpus_per_node=3, cpus_per_node=4, labels=LABELS)
    os.environ.pop("RAY_ADDRESS", None)
    yield cluster
    embedded_cluster.stop_cluster(state_dir)


@contextmanager
def _connect_as_server(state_dir: Path) -> Iterator[RayCluster]:
    """As a server sees it."""
    seen = RayCluster(embedded_cluster.EmbeddedCluster(state_dir), "tests", state_dir / "driver.log", threading.Event())
    seen.open()
    try:
        yield seen
    finally:
        seen.stop()


@pytest.fixture(scope="module")
def nodes(cluster: cluster_record.ClusterRecord, state_dir: Path) -> Iterator[RayCluster]:
    with _connect_as_server(state_dir) as seen:
        yield seen


def _run_ray_client(cluster: cluster_record.ClusterRecord, program: str) -> Any:
    """Run a Ray client in another process and return its variable ``answer``. It exits without waiting for Ray's threads."""
    before = "import json, os, sys\nfrom orchestrator.cluster import session\n"
    before += f"session.connect({cluster.address!r}, {cluster.ray_variables})\nimport ray\n"
    after = "\nprint(json.dumps(answer), flush=True)\nos._exit(0)"
    command = [sys.executable, "-c", before + program + after]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=60, check=True).stdout.splitlines()[-1])


def test_nodes_have_the_requested_resources_and_the_head_offers_no_cpus(nodes: RayCluster) -> None:
    head, *others = nodes.nodes()
    assert (head.head, head.name, head.cpus, head.gpus) == (True, "head", 0.0, 0)
    assert [(node.name, node.head, node.state) for node in others] == [(f"local-{n}", False, NodeState.READY) for n in (1, 2)]
    for node in others:
        assert (node.cpus, node.gpus, node.free_cpus, node.free_gpus) == (4.0, 3, 4.0, 3.0)
        assert 0 < node.free_memory_gb == node.memory_gb < psutil.virtual_memory().total / 1024**3 / 2
    assert len({node.id for node in (head, *others)}) == 3
    assert [(node.gpu_type, node.labels.get("rack")) for node in others] == [("NVIDIA H100 80GB HBM3", "a"), ("A10", None)]


def test_a_running_cluster_is_found_again_and_not_started_twice(state_dir: Path, cluster: cluster_record.ClusterRecord) -> None:
    before = {process.pid for process in _processes_of(cluster)}
    assert embedded_cluster.find_cluster(state_dir) == cluster
    assert embedded_cluster.start_cluster(state_dir, nodes=1) == cluster
    assert before <= {process.pid for process in _processes_of(cluster)}
    for asked, name in (({"nodes": 3}, "nodes"), ({"gpus_per_node": 1}, "gpus-per-node"), ({"labels": {}}, "local_labels")):
        with pytest.raises(SettingsError, match=f"{name}: the running cluster has"):
            embedded_cluster.EmbeddedCluster(state_dir, **asked).open()


def test_only_the_owner_reads_the_token_and_all_ports_are_on_loopback(state_dir: Path, cluster: cluster_record.ClusterRecord) -> None:
    assert (state_dir / "cluster.json").stat().st_mode & 0o777 == 0o600
    listening = [c for process in _processes_of(cluster) for c in process.net_connections("inet") if c.status == psutil.CONN_LISTEN]
    assert len(listening) > 5
    assert {c.laddr.ip.removeprefix("::ffff:") for c in listening} == {"127.0.0.1"}


def test_its_processes_are_detached_from_the_servers_terminal(cluster: cluster_record.ClusterRecord) -> None:
    assert all(os.getsid(process.pid) != os.getsid(0) for process in _processes_of(cluster))


# Deaf to SIGTERM, in a session of its own, and without a parent soon; the actor has made files in folders of the cluster too.
STARTS_CHILD_THAT_IGNORES_SIGTERM = """
import subprocess
from orchestrator.cluster.processes import cluster_record

@ray.remote(num_cpus=0)
class Parent:
    def start(self):
        for folder in (cluster_record.cluster_shm_folder, cluster_record.cluster_tmp_folder):
            folder(os.environ["KEEPSTEP_CLUSTER"]).joinpath("left").touch()
        child = "import signal, time; signal.signal(15, signal.SIG_IGN); time.sleep(1000)"
        return subprocess.Popen([sys.executable, "-c", child], start_new_session=True).pid

answer = ray.get(Parent.options(lifetime="detached", name="parent").remote().start.remote(), timeout=30)
"""


def test_stopping_one_of_two_clusters_removes_all_it_started_and_spares_the_other(
    cluster: cluster_record.ClusterRecord, nodes: RayCluster, state_dir: Path, tmp_path: Path
) -> None:
    other = embedded_cluster.start_cluster(tmp_path, nodes=1)
    try:
        assert {other.address, other.token, other.temp_dir}.isdisjoint({cluster.address, cluster.token, cluster.temp_dir})
        with _connect_as_server(tmp_path) as seen:
            assert (len(nodes.nodes()), len(seen.nodes())) == (3, 2)
        child = psutil.Process(_run_ray_client(other, STARTS_CHILD_THAT_IGNORES_SIGTERM))
        assert child in _processes_of(other)
    finally:
        before = {process.pid for process in _processes_of(cluster)}
        assert embedded_cluster.stop_cluster(tmp_path)
    assert _leftovers(other) == []
    assert not child.is_running() or child.status() == psutil.STATUS_ZOMBIE
    assert not (tmp_path / "cluster.json").exists()
    assert before <= {process.pid for process in _processes_of(cluster)}
    assert embedded_cluster.find_cluster(state_dir) == cluster
    assert embedded_cluster.find_cluster(tmp_path) is None
    assert not embedded_cluster.stop_cluster(tmp_path)


def test_an_address_without_a_listener_is_unavailable_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "ray", None)  # Ray would keep trying, so it must not even be imported
    with pytest.raises(Unavailable, match=r"cannot connect to 127\.0\.0\.1:1:"):
        session.connect("127.0.0.1:1", {})


def test_its_workers_import_nothing_from_the_current_folder_of_a_driver(
    cluster: cluster_record.ClusterRecord, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    path, folder = _run_ray_client(cluster, "answer = ray.get(ray.remote(lambda: (sys.path, os.getcwd())).remote(), timeout=30)")
    assert {"", ".", str(tmp_path), folder}.isdisjoint(path)
    assert folder == "/"


def test_a_node_restarts_without_a_server(cluster: cluster_record.ClusterRecord, nodes: RayCluster) -> None:
    def list_ready_ids() -> set[str]:
        return {node.id for node in nodes.nodes() if node.name == "local-1" and node.state == NodeState.READY}

    before = list_ready_ids()
    _find_process(cluster, "/raylet ", "--node-name=local-1").kill()
    wait_for("it is back under a new id", lambda: list_ready_ids() - before)


def test_a_start_that_was_killed_midway_can_be_stopped(tmp_path: Path) -> None:
    program = (
        "import sys; from pathlib import Path; from orchestrator.cluster.processes.embedded_cluster import start_cluster; "
        "start_cluster(Path(sys.argv[1]))"
    )
    with subprocess.Popen([sys.executable, "-c", program, str(tmp_path)]) as starter:
        while (cluster := cluster_record.load_cluster(tmp_path)) is None or not _processes_of(cluster):
            time.sleep(0.02)
        starter.send_signal(signal.SIGKILL)
    assert embedded_cluster.find_cluster(tmp_path) is None
    assert embedded_cluster.stop_cluster(tmp_path)
    assert _leftovers(cluster) == []
