"""KeepStep on four machines, installed like deploy/systemd/README.md says. Machines lose power or their network while ranks train on them.

No second copy of a rank ever runs beside the first, and no state says that ranks have ended while they train.
"""

from __future__ import annotations

import shutil
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import psutil
import pytest

from tests.cluster.conftest import SCRIPTS, Job, wait_for
from tests.cluster.deployed import BUCKET, Deployed
from tests.cluster.hosts import NEEDS_HOSTS, Hosts
from tests.cluster.moving import assert_replaced, assert_undisturbed, moving, node_of, wait_event

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.slow,
    pytest.mark.timeout(400),
    NEEDS_HOSTS,
]
WORKERS = 3


@pytest.fixture(scope="module")
def hosts() -> Iterator[Hosts]:
    folder = Path(tempfile.mkdtemp(prefix="ks-hosts-", dir="/var/tmp"))
    hosts = Hosts(folder, 1 + WORKERS)
    try:
        hosts.make()
        yield hosts
    finally:
        hosts.remove()
        shutil.rmtree(folder)


@pytest.fixture(scope="module")
def server(hosts: Hosts) -> Deployed:
    server = Deployed(hosts, WORKERS)
    server.install()
    return server


@pytest.fixture(autouse=True)
def no_strikes(server: Deployed) -> None:
    """Otherwise a machine that failed in the jobs of two tests would be cordoned."""
    for node in server.get("/nodes")["items"]:
        for verb in ("clear", "uncordon"):
            server.post(f"/nodes/{node['name']}/{verb}", {"reason": "the next test"})


def test_a_training_with_checkpoints_in_s3_goes_on_after_a_machine_lost_power(hosts: Hosts, server: Deployed) -> None:
    env = {"OMP_NUM_THREADS": "1", "ENOUGH": "/srv/enough", "STEP_S": "0.2"}
    job = server.training(checkpoint={"every_steps": 20, "storage": f"{BUCKET}/jobs"}, env=env)
    wait_for("a checkpoint", lambda: job.items("checkpoints"), 120)
    lost = max(number_of(server, place["node_id"]) for place in job.items("attempts")[-1]["nodes"])
    saved = job.items("checkpoints")[0]["step"]
    hosts.power_off(lost)
    incident = job.recovered(1, 180)  # a busy machine takes long to import PyTorch again
    assert (incident["cause"], incident["restored_from"]) == ("node_lost", "peer")
    wait_for("training goes on", lambda: (job.get()["step"] or 0) > saved, 60)
    hosts.boot(lost)
    wait_for("the machine is back", lambda: len([n for n in server.get("/nodes")["items"] if n["state"] == "READY"]) == 1 + WORKERS, 120)
    (hosts.shared / "enough").touch()
    assert job.wait()["state"] == "SUCCEEDED"


def test_restarting_the_servers_services_harms_no_job(hosts: Hosts, server: Deployed) -> None:
    job = server.training(env={"OMP_NUM_THREADS": "1"})
    job.wait_step(20, 120)
    server.run(1, "systemctl restart keepstep-api keepstep-reconciler")
    wait_for("the server is back", server._is_ready, 120)
    job.wait_step(job.get()["step"] + 20)
    job.let_finish()
    assert job.wait()["state"] == "SUCCEEDED"
    assert job.items("incidents") == []


def number_of(server: Deployed, node_id: str) -> int:
    """Return the number of the machine with this Ray node."""
    return next(int(node["address"].rpartition(".")[2]) for node in server.get("/nodes")["items"] if node["id"] == node_id)


def test_ranks_on_two_machines_train_together_and_recover(server: Deployed) -> None:
    job = server.training(checkpoint={"every_steps": 20}, env={"OMP_NUM_THREADS": "1"})
    wait_for("a checkpoint", lambda: job.items("checkpoints"), 120)
    assert len({node["node_id"] for node in job.items("attempts")[-1]["nodes"]}) == 2
    assert server.post(f"/jobs/{job.id}/drills", {"fault": "kill", "rank": 1}).is_success
    incident = job.recovered(1)
    assert (incident["cause"], incident["restored_from"], incident["lost_steps"]) == ("signal", "memory", 0)
    job.let_finish()
    assert job.wait()["state"] == "SUCCEEDED"


@contextmanager
def link_down(hosts: Hosts, number: int, mended_after_s: float) -> Iterator[None]:
    hosts.cut(number)
    mend = threading.Timer(mended_after_s, hosts.mend, [number])
    mend.start()
    try:
        yield
    finally:
        mend.cancel()
        hosts.mend(number)


def wait_for_spare(job: Job) -> None:
    def launchers() -> int:
        with suppress(psutil.NoSuchProcess):
            return len({psutil.Process(pid).environ().get("KEEPSTEP_GROUP") for pid in job.processes()} - {None})
        return 0

    wait_for("a spare", lambda: len(job.items("attempts")[-1]["nodes"]) == 3 and launchers() == 3, 180)
    job.wait_step(job.get()["step"] + 30)


@pytest.mark.timeout(900)
def test_a_machine_that_is_cut_off_is_replaced_and_no_step_is_lost(hosts: Hosts, server: Deployed) -> None:
    job = moving(server, {"nodes": 2, "spare_nodes": 1})
    with link_down(hosts, number_of(server, node_of(job, 1)["id"]), 1.0):
        job.wait_step(job.get()["step"] + 40)
    assert job.items("incidents") == []
    faults = (partial(link_down, hosts, mended_after_s=10.0), partial(hosts.one_way, sends=True), partial(hosts.one_way, sends=False))
    for count, fault in enumerate(faults, 1):
        wait_for_spare(job)
        lost, granted = node_of(job, count % 2)["id"], job.reasons().count("NodeGranted")
        with fault(number_of(server, lost)):
            assert_replaced(job, count, lost)
        wait_event(job, "NodeGranted", granted + 1)  # the machine is back
    assert_undisturbed(job)


@pytest.mark.timeout(900)
def test_a_killed_monitor_harms_no_job_and_a_killed_raylet_is_replaced(hosts: Hosts, server: Deployed) -> None:
    job = moving(server, {"nodes": 2, "spare_nodes": 1})
    lost = node_of(job, 1)["id"]
    number = number_of(server, lost)

    def monitors() -> list[psutil.Process]:
        with suppress(psutil.NoSuchProcess):  # the one that we killed
            return [process for process in hosts.processes(number, "ray::NodeMon") if process.children()]  # its probes have started
        return []

    monitor = wait_for("the monitor", monitors, 120)[0]
    monitor.kill()
    wait_for("a new monitor", lambda: set(monitors()) - {monitor})
    wait_for_spare(job)
    assert job.items("incidents") == []
    granted = job.reasons().count("NodeGranted")
    (raylet,) = hosts.processes(number, "raylet")
    raylet.kill()
    assert_replaced(job, 1, lost)
    wait_event(job, "NodeGranted", granted + 1)  # systemd has restarted the worker
    assert_undisturbed(job)


def cut_off(hosts: Hosts, server: Deployed) -> tuple[Job, int, list[int]]:
    """A job that trains on one machine, which nobody else can reach any more; that machine, and the job's processes on it."""
    files = {"train.py": (SCRIPTS / "alone.py").read_text(), "trains.py": (SCRIPTS / "trains.py").read_text()}
    job = server.submit(
        files, env={"OMP_NUM_THREADS": "1"}, resources={"nodes": 1, "processes_per_node": 2},
        checkpoint={"every_steps": 20, "snapshot_every_steps": 1},
    )  # fmt: skip
    wait_for("a checkpoint", lambda: job.items("checkpoints"), 120)
    (place,) = job.items("attempts")[-1]["nodes"]
    number = number_of(server, place["node_id"])
    processes = job.processes()
    assert len(processes) >= 2
    hosts.cut(number)
    return job, number, processes


def test_a_job_is_placed_again_when_its_ranks_on_a_lost_machine_are_over(hosts: Hosts, server: Deployed) -> None:
    job, number, ranks = cut_off(hosts, server)
    told = wait_for("the loss is told", lambda: (now := job.get())["state"] != "RUNNING" and now, 30)
    assert (told["state"], told["attempt"]) == ("RECOVERING", 1)
    wait_for("it is placed again", lambda: job.get()["attempt"] == 2, 60)
    assert not any(psutil.pid_exists(pid) for pid in ranks), "they end by themselves before"
    hosts.mend(number)
    incident = job.recovered(1, 180)  # a busy machine takes long to import PyTorch again
    assert (incident["cause"], incident["restored_from"]) == ("node_lost", "storage")
    job.let_finish()
    assert job.wait()["state"] == "SUCCEEDED"
    assert not (job.home / "work" / "beside").exists(), "no second copy ran beside the first"


def test_a_job_is_cancelled_when_its_ranks_on_a_lost_machine_are_over(hosts: Hosts, server: Deployed) -> None:
    job, _, ranks = cut_off(hosts, server)
    assert server.post(f"/jobs/{job.id}/cancel", {"grace_s": 0}).status_code == 200
    while True:
        alive = [pid for pid in ranks if psutil.pid_exists(pid)]
        if job.get()["state"] != "CANCELLED":
            time.sleep(0.05)
            continue
        assert not alive, "it is not called cancelled while it trains"
        break
