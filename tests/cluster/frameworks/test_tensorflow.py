"""TensorFlow jobs on a real cluster: kills, blame, stops, and scripts without KeepStep in them."""

from __future__ import annotations

import re
import socket
from typing import Any

import psutil
import pytest

from tests.cluster.conftest import Job, Server, kill, wait_for, weights
from tests.cluster.disturbing import kill_everything, verb

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

WORKERS: dict[str, Any] = {"framework": "tensorflow", "strategy": "multi_worker_mirrored"}
MIRRORED = WORKERS | {"strategy": "mirrored", "resources": {"nodes": 1, "processes_per_node": 1, "devices_per_node": 2}}


def make_steps(job: Job, count: int) -> None:
    goal = max(job.steps(0), default=0) + count
    wait_for(f"step {goal}", lambda: max(job.steps(0), default=0) >= goal, 180)


@pytest.mark.promise
def test_a_mirrored_fit_survives_a_kill_in_the_middle_of_an_epoch(server: Server) -> None:
    spec = MIRRORED | {"checkpoint": {"snapshot_every_steps": 1}}
    job = server.script("mirrors", env={"HOLD": "8"}, **spec)
    undisturbed = server.script("mirrors", **spec)
    wait_for("step 8", (job.home / "work" / "held").exists, 180)
    kill(job.pid(0))
    assert [each.wait(180)["state"] for each in (job, undisturbed)] == ["SUCCEEDED"] * 2
    (incident,) = job.items("incidents")
    assert (incident["restored_from"], incident["resumed_step"] + incident["verification_steps"]) == ("memory", 7)
    assert weights(job) == weights(undisturbed)


@pytest.mark.parametrize(
    ("strategy", "resources"),
    [("multi_worker_mirrored", {"nodes": 2}), ("mirrored", {"nodes": 1, "devices_per_node": 2})],
)
@pytest.mark.exhaustive
def test_the_example_survives_the_loss_of_a_rank_an_agent_and_a_node(server: Server, strategy: str, resources: dict[str, int]) -> None:
    command = ["python", "with_tensorflow/train.py", "--steps", "200", "--layers", "1", "--sample", "2"]
    spec = WORKERS | {"strategy": strategy, "resources": resources, "checkpoint": {"every_steps": 20, "snapshot_every_steps": 1}}
    last = resources["nodes"] - 1
    job = server.example("char_lm", command, **spec)
    faults = (
        lambda: kill(job.pid(last)),
        lambda: verb(server, job.id, "drills", body={"fault": "agent"}),
        lambda: kill_everything(job, 0),
    )
    for count, fault in enumerate(faults, 1):
        make_steps(job, 15)
        fault()
        job.recovered(count, 180)
    assert job.wait(180)["state"] == "SUCCEEDED"
    rank, agent, node = job.items("incidents")
    assert (rank["cause"], rank["blamed_rank"], agent["cause"]) == ("signal", last, "agent_lost")
    assert max(rank["lost_steps"], agent["lost_steps"]) <= 1
    if last:
        assert (node["action"], node["restored_from"], node["lost_steps"] <= 1) == ("replace_node", "peer", True)
    whole = server.example("char_lm", command, **spec)
    assert (whole.wait(180)["state"], whole.items("incidents")) == ("SUCCEEDED", [])
    assert weights(job) == weights(whole)


def assert_local(pid: int) -> None:
    """The rank's ports must refuse connections to this machine's other addresses."""
    ports = [found.laddr.port for found in psutil.Process(pid).net_connections() if found.status == psutil.CONN_LISTEN]
    hosts = [one.address for name, found in psutil.net_if_addrs().items() for one in found if name != "lo" and one.family == socket.AF_INET]
    assert len(ports) == 2  # TensorFlow's server and the store
    for host in hosts:
        for port in ports:
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection((host, port), 5).close()


@pytest.mark.exhaustive
@pytest.mark.parametrize(("spec", "last"), [(WORKERS, 1), (MIRRORED, 0)], ids=["workers", "mirrored"])
def test_blame_suspend_and_cancel(server: Server, spec: dict[str, Any], last: int) -> None:
    job = server.script("fits", timeouts={"deadlock_s": 2, "hang_s": 15}, restart={"max_user_errors": 1}, **spec)
    make_steps(job, 30)
    if last:
        assert_local(job.pid(0))
    for count, (fault, rank, cause) in enumerate([("raise", last, "exception"), ("sleep", last, "hang"), ("stop", 0, "hang")], 1):
        if fault == "stop":
            verb(server, job.id, "drills", body={"fault": fault, "rank": rank})
        else:
            (job.home / "work" / f"{fault}-{rank}").touch()
        incident = job.recovered(count)
        assert (incident["cause"], incident["blamed_rank"]) == (cause, rank)
        assert fault != "sleep" or "after_batch" in str(incident["stacks"])
        make_steps(job, 10)

    verb(server, job.id, "suspend")
    assert job.wait_state("SUSPENDED")["checkpoint_step"] == job.steps(0)[-1] == job.steps(last)[-1]
    before = job.steps(0)
    verb(server, job.id, "resume")
    make_steps(job, 3)
    assert 1 < job.steps(0)[len(before)] <= before[-1] + 1  # it may repeat steps to verify the resume
    job.assert_cancel_ends_a_sleeper(f"sleep-{last}")


@pytest.mark.exhaustive
@pytest.mark.parametrize("spec", [WORKERS, MIRRORED], ids=["workers", "mirrored"])
def test_nan(server: Server, spec: dict[str, Any]) -> None:
    job = server.script("fits", restart={"stop_on_nan": True, "max_user_errors": 1}, **spec)
    make_steps(job, 30)
    job.assert_nan_rolls_back_once()


@pytest.mark.exhaustive
def test_a_script_with_its_own_backup_restarts_together_on_fresh_ports(server: Server) -> None:
    job = server.script("backs_up", command=["python", "train.py", "tf_keras"], **WORKERS)
    assert job.wait(240)["state"] == "SUCCEEDED"
    assert [(one["blamed_rank"], one["signal"]) for one in job.items("incidents")] == [(1, 9), (0, 9)]
    assert job.steps(0) == [0, 1, 2, 2, 3, 4, 4, 5]
    first, second = (re.findall(r"^workers (\S+) (\S+)$", job.log(rank), re.M) for rank in (0, 1))
    assert first == second
    assert len({*first[0], *first[1]}) == 4


@pytest.mark.exhaustive
def test_keras_3_fit_fails_with_the_remedy_even_without_keepstep(server: Server) -> None:
    ended = server.script("backs_up", command=["python", "train.py", "keras"], **WORKERS).wait(240)
    assert ended["state"] == "FAILED"
    assert "import tf_keras as keras" in ended["message"]
