"""KeepStep on four machines, installed as the README says. Machines lose power or their network while ranks train on them.

No second copy of a rank ever runs beside the first, and no state says that ranks have ended while they train.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial

import psutil
import pytest

from tests.cluster.conftest import ROUND_STEPS, SCRIPTS, Job, Server, wait_for
from tests.cluster.deployed import BUCKET, STATE_DIR, PostgresS3Cluster
from tests.cluster.hosts import NEEDS_HOSTS, Hosts, booted
from tests.cluster.moving import assert_node_replaced, finish_and_check_weights, node_of, start_movable_job

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive, NEEDS_HOSTS]
WORKERS = 3


@pytest.fixture(scope="module")
def hosts() -> Iterator[Hosts]:
    with booted(1 + WORKERS) as hosts:
        yield hosts


@pytest.fixture(scope="module")
def server(hosts: Hosts) -> PostgresS3Cluster:
    server = PostgresS3Cluster(hosts, WORKERS)
    server.install("RAY_health_check_timeout_ms=1000")  # notice a lost machine sooner
    return server


@pytest.fixture(autouse=True)
def no_strikes(server: PostgresS3Cluster) -> None:
    server.clear_node_conditions()


def test_a_job_runs_as_its_projects_user_and_cannot_read_keepsteps_files(server: PostgresS3Cluster) -> None:
    added = server.post("/users", {"name": "ann", "role": "submitter", "projects": ["vision"]}).json()
    assert added["warning"] == ""
    command = ["sh", "-c", f"id -u; ls {STATE_DIR} || cat /etc/keepstep/keepstep-node.env || echo closed"]
    job = server.submit({"empty": ""}, project="vision", framework="plain", command=command, checkpoint={})
    assert job.wait(180)["state"] == "SUCCEEDED", job.get()["message"]
    uid = server.post("/projects/vision").json()["uid"]
    assert {str(uid), "closed"} <= set(server.log_tail(job, 0).split())
    wait_for("the job is deleted", lambda: server.http.delete(f"/api/v1/jobs/{job.id}").is_success)
    assert not job.home.exists()
    server.http.delete("/api/v1/users/ann").raise_for_status()  # the other tests need the logins of root


def test_a_training_with_checkpoints_in_s3_survives_a_kill_a_crashed_server_and_a_power_loss(
    hosts: Hosts, server: PostgresS3Cluster
) -> None:
    env = {"OMP_NUM_THREADS": "1", "ENOUGH": "/srv/enough", "STEP_S": "0.1"}
    job = server.submit_training(checkpoint={"every_steps": 20, "storage": f"{BUCKET}/jobs"}, env=env)
    wait_for("a checkpoint", lambda: job.items("checkpoints"), 120)
    machines = {host_number_of(server, place["node_id"]) for place in job.items("attempts")[-1]["nodes"]}
    assert len(machines) == 2
    assert server.post(f"/jobs/{job.id}/drills", {"fault": "kill", "rank": 1}).is_success
    incident = job.wait_recovered(1)
    assert (incident["cause"], incident["restored_from"]) == ("signal", "memory")
    assert incident["lost_steps"] <= ROUND_STEPS

    server.crash_server()
    job.wait_step(job.get()["step"] + 20)
    assert len(job.items("incidents")) == 1

    lost, saved = max(machines), job.items("checkpoints")[0]["step"]
    hosts.power_off(lost)
    incident = job.wait_recovered(2, 180)  # a busy machine takes long to import PyTorch again
    assert (incident["cause"], incident["restored_from"]) == ("node_lost", "peer")
    wait_for("training goes on", lambda: (job.get()["step"] or 0) > saved, 60)
    hosts.boot(lost)
    server.wait_for_nodes(server.workers)
    (hosts.shared / "enough").touch()
    assert job.wait()["state"] == "SUCCEEDED"


def host_number_of(server: Server, node_id: str) -> int:
    """Return the number of the machine with this Ray node."""
    return next(int(node["address"].rpartition(".")[2]) for node in server.get("/nodes")["items"] if node["id"] == node_id)


@contextmanager
def link_down(hosts: Hosts, number: int, mended_after_s: float) -> Iterator[None]:
    hosts.cut_network(number)
    mend = threading.Timer(mended_after_s, hosts.restore_network, [number])
    mend.start()
    try:
        yield
    finally:
        mend.cancel()
        hosts.restore_network(number)


def wait_for_spare(job: Job) -> None:
    def launchers() -> int:
        with suppress(psutil.NoSuchProcess):
            return len({psutil.Process(pid).environ().get("KEEPSTEP_GROUP") for pid in job.processes()} - {None})
        return 0

    wait_for("a spare", lambda: len(job.items("attempts")[-1]["nodes"]) == 3 and launchers() == 3, 180)
    job.wait_step(job.get()["step"] + 30)


def lose_node(job: Job, count: int, fault: Callable[[int], AbstractContextManager[object]]) -> None:
    """Apply ``fault`` to a machine of the job, as its incident number ``count``. The spare must take over."""
    wait_for_spare(job)
    lost = node_of(job, count % 2)["id"]
    with fault(host_number_of(job.server, lost)):
        assert_node_replaced(job, count, lost)
    wait_for("the machine is back", lambda: len(job.items("attempts")[-1]["nodes"]) == 3, 180)


def kill_monitor(hosts: Hosts, number: int) -> None:
    def monitors() -> list[psutil.Process]:
        with suppress(psutil.NoSuchProcess):  # the one that we killed
            return [process for process in hosts.processes(number, "ray::NodeMon") if process.children()]  # its probes have started
        return []

    monitor = wait_for("the monitor", monitors, 120)[0]
    monitor.kill()
    wait_for("a new monitor", lambda: set(monitors()) - {monitor})


@contextmanager
def raylet_killed(hosts: Hosts, number: int) -> Iterator[None]:
    """`keepstep join` restarts the node by itself."""
    (raylet,) = hosts.processes(number, "raylet")
    raylet.kill()
    yield


@pytest.mark.timeout(900)
def test_short_faults_harm_no_job_and_a_machine_that_is_cut_off_or_loses_its_raylet_is_replaced(
    hosts: Hosts, server: PostgresS3Cluster
) -> None:
    job = start_movable_job(server, {"nodes": 2, "spare_nodes": 1})
    number = host_number_of(server, node_of(job, 1)["id"])
    kill_monitor(hosts, number)
    with link_down(hosts, number, 1.0):
        job.wait_step(job.get()["step"] + 40)
    assert job.items("incidents") == []
    lose_node(job, 1, partial(link_down, hosts, mended_after_s=10.0))
    lose_node(job, 2, partial(raylet_killed, hosts))
    finish_and_check_weights(job)


@pytest.mark.timeout(900)
def test_a_machine_that_only_sends_or_only_receives_is_replaced(hosts: Hosts, server: PostgresS3Cluster) -> None:
    job = start_movable_job(server, {"nodes": 2, "spare_nodes": 1})
    lose_node(job, 1, partial(hosts.one_way, sends=True))
    lose_node(job, 2, partial(hosts.one_way, sends=False))
    finish_and_check_weights(job)


@pytest.mark.timeout(900)
def test_a_job_resumes_from_its_checkpoint_when_the_whole_switch_is_down(hosts: Hosts, server: PostgresS3Cluster) -> None:
    job, machines = start_movable_job(server, {"nodes": 2}, checkpoint={"every_steps": 20}), range(1, 2 + WORKERS)
    wait_for("a checkpoint", lambda: job.items("checkpoints"), 120)
    for number in machines:
        hosts.cut_network(number)
    time.sleep(45)
    for number in machines:
        hosts.restore_network(number)
    wait_for("the server answers", server._is_ready, 120)
    incident = job.wait_recovered(1, 400)
    assert incident["restored_from"] == "storage"
    finish_and_check_weights(job, attempts=2)
    for number in machines:
        assert not hosts.run(number, f"find /dev/shm -maxdepth 2 -name '{job.id}*'")


@pytest.mark.timeout(900)
def test_jobs_on_a_lost_machine_are_placed_again_or_cancelled_only_when_their_ranks_are_over(
    hosts: Hosts, server: PostgresS3Cluster
) -> None:
    files = {"train.py": (SCRIPTS / "alone.py").read_text(), "trains.py": (SCRIPTS / "trains.py").read_text()}
    job = server.submit(
        files, env={"OMP_NUM_THREADS": "1"}, resources={"nodes": 1, "processes_per_node": 2},
        checkpoint={"every_steps": 20, "snapshot_every_steps": 1},
    )  # fmt: skip
    cancelled = server.submit_counter()
    wait_for("both run", lambda: job.items("checkpoints") and cancelled.steps(0) and cancelled.items("ranks"), 120)
    machines = {host_number_of(server, node_of(each, 0)["id"]) for each in (job, cancelled)}
    ranks = {each: each.processes() for each in (job, cancelled)}
    assert min(map(len, ranks.values())) >= 2
    for number in machines:
        hosts.cut_network(number)
    assert server.post(f"/jobs/{cancelled.id}/cancel", {"grace_s": 0}).status_code == 200
    changed = wait_for("the loss is reported", lambda: (now := job.get())["state"] != "RUNNING" and now, 30)
    assert (changed["state"], changed["attempt"]) == ("RECOVERING", 1)

    def both_are_given_up() -> bool:
        over = {job: job.get()["attempt"] == 2, cancelled: cancelled.get()["state"] == "CANCELLED"}
        assert not [pid for each in over if over[each] for pid in ranks[each] if psutil.pid_exists(pid)], "they end by themselves before"
        return all(over.values())

    wait_for("one is placed again and one is cancelled", both_are_given_up, 180)
    for number in machines:
        hosts.restore_network(number)
    incident = job.wait_recovered(1, 180)  # a busy machine takes long to import PyTorch again
    assert (incident["cause"], incident["restored_from"]) == ("node_lost", "storage")
    job.let_finish()
    assert job.wait()["state"] == "SUCCEEDED"
    assert not (job.home / "work" / "beside").exists(), "no second copy ran beside the first"
