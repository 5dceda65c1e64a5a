"""`keepstep doctor --gpu` as a whole, on the simulated device."""

import json
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from api.cli.gpu_doctor.command import cluster_has_gpus
from tests.accelerators.devices import SIMULATED
from tests.cluster.conftest import KEEPSTEP

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


@contextmanager
def running_doctor(gpus: str, wait_for_file: str, *options: str) -> Iterator[subprocess.Popen[str]]:
    """Yield the command once its state folder has a file that matches ``wait_for_file``. Afterward, nothing may be left."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # short, because it holds sockets
        env = os.environ | SIMULATED | {"CUDA_VISIBLE_DEVICES": gpus, "TMPDIR": folder}
        with subprocess.Popen([KEEPSTEP, "doctor", "--gpu", "--json", *options], env=env, stdout=subprocess.PIPE, text=True) as command:
            try:
                while not any(Path(folder).glob(f"keepstep-doctor-*/{wait_for_file}")):
                    assert command.poll() is None, command.stdout.read()
                    time.sleep(0.1)
                cluster = json.loads(next(Path(folder).glob("*/cluster.json")).read_text())
                yield command
            finally:
                command.terminate()
        assert [each for each in psutil.process_iter(["environ"]) if folder in (each.info["environ"] or {}).get("TMPDIR", "")] == []
        assert [*Path(folder).glob("k*"), *filter(os.path.exists, (cluster["temp_dir"], f"/dev/shm/ks-{cluster['id']}"))] == []


def test_every_check_passes_on_two_gpus() -> None:
    with running_doctor("0,1", wait_for_file="storage/**/*.log") as command:
        assert cluster_has_gpus(), "a second test would take the same GPUs"
        checks = json.load(command.stdout)["items"]
        assert [check for check in checks if check["status"] != "pass"] == []
        assert (len(checks), command.wait()) == (14, 0)
        assert "verification: exact" in next(check["detail"] for check in checks if check["name"] == "kill: recovery")


def test_one_gpu_is_enough() -> None:
    with running_doctor("5", "cluster.json", "--state-gb", "0.01") as command:
        checks = {check["name"]: check for check in json.load(command.stdout)["items"]}
        assert {name: check["status"] for name, check in checks.items() if check["status"] != "pass"} == {"collectives": "skipped"}
        assert (checks["own GPU"]["detail"], command.wait()) == ("rank 0 on GPU 5", 0)
        assert checks["size"]["figures"] == {"bytes": 10**7}


@pytest.mark.parametrize("wait_for_file", ["cluster.json", "storage/**/*.log"], ids=["starting", "training"])
def test_ctrl_c_leaves_nothing_behind(wait_for_file: str) -> None:
    with running_doctor("0,1", wait_for_file) as command:
        command.send_signal(signal.SIGINT)
        assert (json.load(command.stdout)["ok"], command.wait()) == (False, 130)
