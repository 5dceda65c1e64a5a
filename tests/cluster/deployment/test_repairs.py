"""Two full machines with default settings heal themselves: the shipped script reboots the one whose GPU has failed."""

import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import httpx
import pytest

from tests.cluster.conftest import SCRIPTS, Job, wait_for
from tests.cluster.deployed import ROOT, STATE_DIR, ReadmeCluster
from tests.cluster.hosts import NEEDS_HOSTS, booted

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive, pytest.mark.timeout(5400), NEEDS_HOSTS]
HOSTS = (1, 2)
# The pause leaves time to kill the server while the command runs.
REPAIR = f"echo $KEEPSTEP_NODE >> /srv/repairs; sleep 15; {ROOT}/deploy/repair-node.sh"
CHECK = "! cat /srv/broken"
LIMIT_S = 600


class HealingCluster(ReadmeCluster):
    """``crashes``: the states of a repair in which the server has been killed."""

    def install(self) -> None:
        self.crashes: set[str] = set()
        options = shlex.join(["--repair-command", REPAIR, "--check-command", CHECK])
        (self.hosts.shared / "repairs").touch()
        for number in HOSTS:
            self.install_program(number)
        self.start_server(options=options)
        self.run(2, f"{self.join_line} {options}")
        self.wait_for_nodes(HOSTS)

    @property
    def repairs(self) -> list[str]:
        """The node of each run of the repair command."""
        return (self.hosts.shared / "repairs").read_text().split()

    def start_job(self, script_name: str, framework: str, name: str = "", **resources: float) -> Job:
        script = (SCRIPTS / f"{script_name}_until_hurried.py").read_text()
        command = ["python", "train.py", "/srv/hurry"]
        return self.submit(
            {"train.py": script}, name=name or script_name, framework=framework, command=command, checkpoint={}, resources=resources
        )

    def fail_gpu(self, node: str, recording: str) -> None:
        self.run(1, f"mkdir -p {STATE_DIR}/devices; cp workers/health/recordings/{recording}.yaml {STATE_DIR}/devices/{node}.yaml")

    def watch_repair(self, name: str, kills_server: bool) -> None:
        """Wait until the node has left and returned. Meanwhile, be the firmware that boots a machine again."""

        def read_node() -> Any:
            self.hosts.finish_reboots()
            with suppress(httpx.HTTPError):
                node = self.get(f"/nodes/{name}")
                assert not node["needs_action"], node
                if kills_server and node["repair"] and node["repair"] not in self.crashes:
                    self.crashes.add(node["repair"])
                    self.crash_server()
                return node
            return {}

        wait_for("its repair begins", lambda: read_node().get("repair"), LIMIT_S)
        wait_for("the node is back", lambda: read_node().get("takes_jobs"), LIMIT_S)


@pytest.fixture(scope="module")
def cluster() -> Iterator[HealingCluster]:
    with booted(len(HOSTS)) as hosts:
        cluster = HealingCluster(hosts)
        cluster.install()
        yield cluster


def wait_for_new_steps(job: Job) -> None:
    job.wait_state("RUNNING", LIMIT_S)
    job.wait_step((job.get()["step"] or 0) + 8, LIMIT_S)


def read_weights(job: Job) -> str:
    assert job.wait(LIMIT_S)["state"] == "SUCCEEDED"
    return re.findall(r"weights=(\w+)", job.log(0))[-1]


def test_a_check_that_fails_on_all_machines_reboots_none(cluster: HealingCluster) -> None:
    """This comes first, because a node that has had many faults stays out for longer."""
    repairs_before = cluster.repairs
    (cluster.hosts.shared / "broken").write_text("/data is not mounted\n")
    wait_for("both ask for a person", lambda: all(node["repair"] == "blocked" for node in cluster.get("/nodes")["items"]), LIMIT_S)
    assert "/data is not mounted" in cluster.get("/status")["needs_action"][0]["message"]
    (cluster.hosts.shared / "broken").unlink()
    wait_for("both are back", lambda: all(node["takes_jobs"] for node in cluster.get("/nodes")["items"]), LIMIT_S)
    assert cluster.repairs == repairs_before


@pytest.mark.parametrize("faults", [2, pytest.param(10, marks=pytest.mark.soak)])
def test_jobs_train_through_gpu_faults_without_a_person(cluster: HealingCluster, faults: int) -> None:
    (cluster.hosts.shared / "hurry").unlink(missing_ok=True)
    repairs_before = len(cluster.repairs)
    # Two such jobs never share a machine, so the filler leaves no room to move to.
    large_gb = 0.6 * cluster.get("/nodes")["items"][0]["memory_gb"]
    ddp = cluster.start_job("ddp", "pytorch", nodes=2)
    mirrored = cluster.start_job("mirrored", "tensorflow", nodes=1, memory_gb=large_gb)
    filler = cluster.start_job("ddp", "pytorch", name="filler", nodes=1, memory_gb=large_gb)
    sick_nodes = []
    mirrored_faults = 0
    for number in range(faults):
        for job in (ddp, mirrored):
            wait_for_new_steps(job)
        # A fault there hits both jobs. But the last one goes to a machine that has had none.
        shared_node = mirrored.items("ranks")[0]["node_name"]
        spared = {"host-1", "host-2"} - set(sick_nodes)
        sick_nodes.append(spared.pop() if spared and number == faults - 1 else shared_node)
        mirrored_faults += sick_nodes[-1] == shared_node
        assert filler.wait_state("RUNNING", LIMIT_S)
        cluster.fail_gpu(sick_nodes[-1], "xid-48" if number % 2 else "xid-79")
        cluster.watch_repair(sick_nodes[-1], kills_server=True)
        print(cluster.run(1, "date; keepstep status"))
    cluster.post(f"/jobs/{filler.id}/cancel")
    (cluster.hosts.shared / "hurry").touch()

    assert read_weights(ddp) == read_weights(cluster.start_job("ddp", "pytorch", nodes=2))
    assert read_weights(mirrored) == read_weights(cluster.start_job("mirrored", "tensorflow", nodes=1))
    assert cluster.repairs[repairs_before:] == sick_nodes
    assert set(sick_nodes) == {"host-1", "host-2"}
    assert cluster.crashes == {"waiting", "evacuating", "running", "verifying"}
    for job, count in ((ddp, faults), (mirrored, mirrored_faults)):
        assert [incident["cause"] for incident in job.items("incidents")] == ["hardware"] * count
