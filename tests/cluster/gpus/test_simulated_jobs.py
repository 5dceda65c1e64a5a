"""Whole jobs on the simulated device. Despite kills, each ends with the weights of an undisturbed run, bit for bit.

The shared cluster offers no GPUs, because every test that restarts a node would then wait for its check. So these jobs get their
devices from SIMULATED_DEVICES. The demo's test covers GPUs that the server assigns.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.accelerators.devices import SIMULATED, skip_without_compiler
from tests.cluster import held_jobs
from tests.cluster.conftest import Server, kill
from tests.cluster.held_jobs import RANK_DIES_AT

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
DEVICES = SIMULATED | {"SIMULATED_DEVICES": "0,1,2,3", "ACCELERATE_USE_CPU": "false"}


@pytest.fixture(scope="module", autouse=True)
def _compiled_device(pytestconfig: pytest.Config) -> None:
    skip_without_compiler()
    if pytestconfig.getoption("--unix-users"):  # they cannot write in build/
        subprocess.check_call([sys.executable, "-c", "import torch"], env=os.environ | SIMULATED)


@pytest.mark.exhaustive
def test_ddp_on_two_devices_of_a_node_survives_the_loss_of_a_rank(server: Server, tmp_path: Path) -> None:
    job = held_jobs.submit(server, "with_torch.py", 1, WRAPPER="ddp", HOLDS=str(RANK_DIES_AT), **DEVICES)
    held_jobs.wait_held(job, RANK_DIES_AT)
    kill(job.pid(1))
    held_jobs.assert_undisturbed(job, "with_torch.py", tmp_path, WRAPPER="ddp", **DEVICES)
    assert held_jobs.recoveries(job) == [("signal", "memory")]
    assert job.items("incidents")[0]["lost_steps"] <= 2  # the interrupted step, and one to verify the resume


@pytest.mark.parametrize(
    ("script", "wrapper"),
    [
        pytest.param("with_torch.py", "fully_shard", id="fully_shard"),
        pytest.param("with_lightning.py", "", id="lightning", marks=pytest.mark.exhaustive),
        pytest.param("with_transformers.py", "", id="transformers", marks=pytest.mark.exhaustive),
    ],
)
def test_a_job_survives_the_loss_of_a_rank_and_a_node(server: Server, tmp_path: Path, script: str, wrapper: str) -> None:
    held_jobs.assert_survives_a_lost_rank_and_node(server, script, tmp_path, WRAPPER=wrapper, **DEVICES)
