"""TensorFlow jobs on a real cluster: kills, blame, stops, and scripts without KeepStep in them."""

import re
import socket
from typing import Any

import psutil
import pytest

from tests.cluster.conftest import Job, Server, wait_for
from tests.cluster.disturbing import post_job_action

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]

MULTI_WORKER: dict[str, Any] = {"framework": "tensorflow", "strategy": "multi_worker_mirrored"}
MIRRORED = MULTI_WORKER | {"strategy": "mirrored", "resources": {"nodes": 1, "processes_per_node": 1, "devices_per_node": 2}}


def wait_for_new_steps(job: Job, count: int) -> None:
    goal = max(job.steps(0), default=0) + count
    wait_for(f"step {goal}", lambda: max(job.steps(0), default=0) >= goal, 180)


def assert_listens_only_on_loopback(pid: int) -> None:
    """The rank's ports must refuse connections to this machine's other addresses."""
    ports = [found.laddr.port for found in psutil.Process(pid).net_connections() if found.status == psutil.CONN_LISTEN]
    hosts = [one.address for name, found in psutil.net_if_addrs().items() for one in found if name != "lo" and one.family == socket.AF_INET]
    assert len(ports) == 2  # TensorFlow's server and the store
    for host in hosts:
        for port in ports:
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection((host, port), 5).close()


@pytest.mark.parametrize(("spec", "last_rank"), [(MULTI_WORKER, 1), (MIRRORED, 0)], ids=["workers", "mirrored"])
def test_each_fault_is_blamed_on_its_rank_and_a_fit_can_be_suspended(server: Server, spec: dict[str, Any], last_rank: int) -> None:
    job = server.submit_script("fits", timeouts={"deadlock_s": 2, "hang_s": 15}, restart={"max_user_errors": 1}, **spec)
    wait_for_new_steps(job, 30)
    if last_rank:
        assert_listens_only_on_loopback(job.pid(0))
    for count, (fault, rank, cause) in enumerate([("raise", last_rank, "exception"), ("sleep", last_rank, "hang"), ("stop", 0, "hang")], 1):
        if fault == "stop":
            post_job_action(server, job.id, "drills", body={"fault": fault, "rank": rank})
        else:
            (job.home / "work" / f"{fault}-{rank}").touch()
        incident = job.wait_recovered(count)
        assert (incident["cause"], incident["blamed_rank"]) == (cause, rank)
        assert fault != "sleep" or "after_batch" in str(incident["stacks"])
        wait_for_new_steps(job, 10)

    post_job_action(server, job.id, "suspend")
    assert job.wait_state("SUSPENDED")["checkpoint_step"] == job.steps(0)[-1] == job.steps(last_rank)[-1]
    before = job.steps(0)
    post_job_action(server, job.id, "resume")
    wait_for_new_steps(job, 3)
    assert 1 < job.steps(0)[len(before)] <= before[-1] + 1  # it may repeat steps to verify the resume
    job.assert_cancel_ends_a_sleeper(f"sleep-{last_rank}")


def test_nan_rolls_a_fit_back_once_and_then_ends_it(server: Server) -> None:
    job = server.submit_script("fits", restart={"stop_on_nan": True, "max_user_errors": 1}, **MULTI_WORKER)
    wait_for_new_steps(job, 30)
    job.assert_nan_rolls_back_once()


def test_a_script_with_its_own_backup_restarts_together_on_fresh_ports(server: Server) -> None:
    job = server.submit_script("backs_up", command=["python", "train.py", "tf_keras"], **MULTI_WORKER)
    assert job.wait(240)["state"] == "SUCCEEDED"
    assert [(one["blamed_rank"], one["signal"]) for one in job.items("incidents")] == [(1, 9), (0, 9)]
    assert job.steps(0) == [0, 1, 2, 2, 3, 4, 4, 5]
    first, second = (re.findall(r"^workers (\S+) (\S+)$", job.log(rank), re.M) for rank in (0, 1))
    assert first == second
    assert len({*first[0], *first[1]}) == 4


def test_keras_3_fit_fails_with_the_remedy_even_without_keepstep(server: Server) -> None:
    ended = server.submit_script("backs_up", command=["python", "train.py", "keras"], **MULTI_WORKER).wait(240)
    assert ended["state"] == "FAILED"
    assert "import tf_keras as keras" in ended["message"]
