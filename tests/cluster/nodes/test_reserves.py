"""A free node takes over with the launcher that it started as a reserve, and gives way to other jobs."""

import os
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from keepstep.frameworks.gpu_presence import GIVEN
from tests.cluster.conftest import Job, agent_of, raylet_above, running_multiuser_server, running_server, wait_for
from tests.cluster.moving import assert_node_replaced, finish_and_check_samples, node_of, start_movable_job
from tests.users import needs_root
from workers.system.processes import MARK

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]

RESERVE = 2  # the index of the first reserve of a job with two nodes


def list_processes(job: Job, index: int) -> list[psutil.Process]:
    """Return the processes that the agent of this node has started, the oldest first."""
    found = psutil.process_iter(["environ", "create_time"])
    marked = [each for each in found if (each.info["environ"] or {}).get(MARK, "").startswith(f"{job.id}.1.{index}@")]
    return sorted(marked, key=lambda each: each.info["create_time"])


def await_reserve(job: Job) -> psutil.Process:
    """Return the launcher of the job's first reserve, once it has loaded the framework."""

    def find_launcher() -> psutil.Process | None:
        with suppress(psutil.NoSuchProcess):
            for process in list_processes(job, RESERVE):
                if any("libtorch_python" in each.path for each in process.memory_maps()):
                    return process
        return None

    return wait_for("a reserve has imported torch", find_launcher, 180)


def lose_node(job: Job, rank: int) -> None:
    node_id, process = node_of(job, rank)["id"], psutil.Process(job.pid(rank))
    raylet = raylet_above(agent_of(process.pid).pid)
    for each in (raylet, *raylet.children(recursive=True), process):
        with suppress(psutil.NoSuchProcess):
            each.kill()
    assert_node_replaced(job, 1, node_id)


@needs_root
def test_a_reserve_replaces_a_lost_node_without_a_second_import(tmp_path: Path) -> None:
    with running_multiuser_server(tmp_path, nodes=3) as server:
        server.add_submitter("ann", "*")
        job = start_movable_job(server, {"nodes": 2})
        launcher = await_reserve(job)
        assert launcher.uids() != os.getresuid()
        lose_node(job, rank=1)
        assert launcher in psutil.Process(job.pid(1)).parents()
        assert "ColdStart" not in job.reasons()
        finish_and_check_samples(job)
        assert not list_processes(job, RESERVE)


def test_a_reserve_sees_the_gpus_of_its_node_but_leaves_them_to_another_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,3,4,5,6,7")
    monkeypatch.setenv("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "1")  # Ray then hides all GPUs from a reserve
    (tmp_path / "health.toml").write_text("start_delay_seconds = 0")  # jobs wait for the first check of a node with GPUs
    with running_server(tmp_path, nodes=3, gpus=2) as server:
        job = start_movable_job(server, {"nodes": 2, "gpus_per_node": 2}, env={"CUDA_VISIBLE_DEVICES": ""})
        launcher = await_reserve(job)
        agent = agent_of(launcher.pid)
        node_gpus = raylet_above(agent.pid).environ()["CUDA_VISIBLE_DEVICES"]
        assert f'"{node_gpus}"' in launcher.environ()[GIVEN]
        other = server.submit_counter(resources={"processes_per_node": 1, "gpus_per_node": 2}, priority=0)
        other.wait_state("RUNNING")
        assert psutil.Process(other.pid(0)).environ()["CUDA_VISIBLE_DEVICES"] == node_gpus
        wait_for("the reserve has ended", lambda: not agent.is_running() and not list_processes(job, RESERVE))
        assert not job.items("incidents")
        finish_and_check_samples(job)
