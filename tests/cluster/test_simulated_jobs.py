"""Whole jobs on the simulated device. Despite kills, each ends with the weights of an undisturbed run, bit for bit.

The shared cluster offers no GPUs, because every test that restarts a node would then wait for its check. So these jobs name their
devices in ``env``. The demo's test covers GPUs that the server assigns.
"""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path

import pytest

from tests.accelerators.devices import FOUR_GPUS, PROGRAMS, SIMULATED, skip_without_compiler
from tests.cluster.conftest import Job, Server, kill, wait_for, weights
from tests.cluster.disturbing import kill_everything
from tests.keepstep.warm import Warm

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(400)]
JOBS = PROGRAMS / "jobs"
DEVICES = SIMULATED | FOUR_GPUS | {"ACCELERATE_USE_CPU": "false"}
RANK_DIES_AT, NODE_DIES_AT = 4, 8  # in the first epoch, and in the second


def submit(server: Server, script: str, nodes: int, **env: str) -> Job:
    """Submit a job of two ranks. It writes no checkpoint before its end, so its state can only come from memory."""
    skip_without_compiler()
    files = {"train.py": (JOBS / script).read_text(), "held.py": (JOBS / "held.py").read_text()}
    resources = {"nodes": nodes, "processes_per_node": 2 // nodes}
    return server.submit(files, env=DEVICES | env, resources=resources, checkpoint={"snapshot_every_steps": 1, "every_steps": 1000})


def wait_held(job: Job, step: int) -> None:
    def held() -> bool:
        assert job.get()["state"] != "FAILED", job.log(0) + job.log(1)
        return len(list((job.home / "work").glob(f"held-{step}-*"))) == 2

    wait_for(f"both ranks are in step {step}", held, 180)


def assert_undisturbed(job: Job, script: str, home: Path, **env: str) -> None:
    """Compare the job with a run that has no server, no snapshots and no kills."""
    assert job.wait(180)["state"] == "SUCCEEDED", job.log(0) + job.log(1)
    assert not {"StateNotSaved", "StateChanged"} & set(job.reasons())
    with closing(Warm(home, str(JOBS / script), **DEVICES, **env)) as plain:
        plain.run(None, 2, "", [0, 0])
        assert [weights(job)] == re.findall(r"^weights=(\w+)$", plain.text(0), re.M)
    job.assert_nothing_left()


def recoveries(job: Job) -> list[tuple[str, str, int]]:
    return [(incident["cause"], incident["restored_from"], incident["resumed_step"]) for incident in job.items("incidents")]


def test_ddp_on_two_devices_of_a_node_survives_the_loss_of_a_rank(server: Server, tmp_path: Path) -> None:
    job = submit(server, "with_torch.py", 1, WRAPPER="ddp", HOLDS=str(RANK_DIES_AT))
    wait_held(job, RANK_DIES_AT)
    kill(job.pid(1))
    assert_undisturbed(job, "with_torch.py", tmp_path, WRAPPER="ddp")
    assert recoveries(job) == [("signal", "memory", RANK_DIES_AT - 1)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "wrapper"),
    [("with_torch.py", "ddp"), ("with_torch.py", "fully_shard"), ("with_lightning.py", ""), ("with_transformers.py", "")],
    ids=["ddp", "fully_shard", "lightning", "transformers"],
)
@pytest.mark.nightly
def test_a_job_survives_the_loss_of_a_rank_and_a_node(server: Server, tmp_path: Path, script: str, wrapper: str) -> None:
    job = submit(server, script, 2, WRAPPER=wrapper, HOLDS=f"{RANK_DIES_AT} {NODE_DIES_AT}")
    wait_held(job, RANK_DIES_AT)
    kill(job.pid(1))
    wait_held(job, NODE_DIES_AT)
    job.recovered(1)
    kill_everything(job, 0)
    assert_undisturbed(job, script, tmp_path, WRAPPER=wrapper)
    assert recoveries(job) == [("signal", "memory", RANK_DIES_AT - 1), ("node_lost", "peer", NODE_DIES_AT - 1)]
