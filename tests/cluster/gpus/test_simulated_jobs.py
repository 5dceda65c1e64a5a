"""Whole jobs on the simulated device. Despite kills, each ends with the weights of an undisturbed run, bit for bit.

The shared cluster offers no GPUs, because every test that restarts a node would then wait for its check. So these jobs get their
devices from SIMULATED_DEVICES. The demo's test covers GPUs that the server assigns.
"""

import os
import re
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.accelerators.devices import PROGRAMS, SIMULATED, skip_without_compiler
from tests.cluster.conftest import Job, Server, kill, wait_for, weights_hash
from tests.cluster.disturbing import kill_nodes_of
from tests.keepstep.warm import WarmLauncher

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
DEVICES = SIMULATED | {"SIMULATED_DEVICES": "0,1,2,3", "ACCELERATE_USE_CPU": "false"}
JOBS = PROGRAMS / "jobs"
RANK_DIES_AT = 4  # in the first epoch
NODE_DIES_AT = 8  # in the second


@pytest.fixture(scope="module", autouse=True)
def _compiled_device(pytestconfig: pytest.Config) -> None:
    skip_without_compiler()
    if pytestconfig.getoption("--unix-users"):  # they cannot write in build/
        subprocess.check_call([sys.executable, "-c", "import torch"], env=os.environ | SIMULATED)


def wait_until_held(job: Job, step: int) -> None:
    """The ranks wait inside that step for their kill, so that the machine's speed does not decide where it hits."""

    def is_held() -> bool:
        assert job.get()["state"] != "FAILED", job.log(0) + job.log(1)
        return len(list((job.home / "work").glob(f"held-{step}-*"))) == 2

    wait_for(f"both ranks are in step {step}", is_held, 180)


def train_undisturbed(script: str, home: Path) -> str:
    """Return the weights of a run that has no server, no snapshots and no kills."""
    with closing(WarmLauncher(home, str(JOBS / script), **DEVICES)) as plain:
        plain.run(None, 2, "", [0, 0])
        (digest,) = re.findall(r"^weights=(\w+)$", plain.text(0), re.M)
    return digest


@pytest.mark.parametrize("script", ["with_torch.py", "with_lightning.py", "with_transformers.py"])
def test_a_job_survives_the_loss_of_a_rank_and_a_node(server: Server, tmp_path: Path, script: str) -> None:
    env = DEVICES | {"HOLDS": f"{RANK_DIES_AT} {NODE_DIES_AT}"}
    files = {"train.py": (JOBS / script).read_text(), "held.py": (JOBS / "held.py").read_text()}
    job = server.submit(files, env=env, checkpoint={"snapshot_every_steps": 1, "every_steps": 1000})
    wait_until_held(job, RANK_DIES_AT)
    kill(job.pid(1))
    wait_until_held(job, NODE_DIES_AT)
    job.wait_recovered(1)
    kill_nodes_of(job, 0)

    assert job.wait(180)["state"] == "SUCCEEDED", job.log(0) + job.log(1)
    assert [(each["cause"], each["restored_from"]) for each in job.items("incidents")] == [("signal", "memory"), ("node_lost", "peer")]
    assert not {"StateNotSaved", "StateChanged", "ResumeDiffers"} & set(job.reasons())
    assert weights_hash(job) == train_undisturbed(script, tmp_path)
    job.assert_nothing_left()
