"""`keepstep doctor --gpu` as a whole: on the simulated device, and with tiny models on CPUs."""

import json
import os
import signal
import subprocess
import sys
import sysconfig
import tempfile
import time
import venv
from collections.abc import Iterator
from contextlib import contextmanager
from ctypes.util import find_library
from pathlib import Path

import psutil
import pytest

from api.cli.gpu_doctor.machine import cluster_has_gpus
from tests.accelerators.devices import SIMULATED
from tests.cluster.conftest import KEEPSTEP

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive, pytest.mark.timeout(1200)]


@contextmanager
def running_doctor(gpus: str, wait_for_file: str, *options: str) -> Iterator[subprocess.Popen[str]]:
    """Yield the command once its state folder has a file that matches ``wait_for_file``. Afterward, nothing may be left."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # short, because it holds sockets
        env = os.environ | (SIMULATED if gpus else {}) | {"CUDA_VISIBLE_DEVICES": gpus, "TMPDIR": folder}
        with subprocess.Popen(
            [KEEPSTEP, "doctor", "--venv", sys.prefix, "--json", *options], env=env, stdout=subprocess.PIPE, text=True
        ) as command:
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
        assert (len(checks), command.wait()) == (10, 0)


def make_users_environment(folder: Path) -> Path:
    """Return an environment with our PyTorch, but without KeepStep. It has xxhash only if the system lacks that library."""
    venv.create(folder, symlinks=True)
    ours = ("keepstep", "_keepstep", "_editable", "ray", *(["xxhash"] if find_library("xxhash") else []))
    (packages,) = folder.glob("lib/*/site-packages")
    for package in Path(sysconfig.get_path("purelib")).iterdir():
        if not package.name.startswith(ours) and package.suffix != ".pth":
            (packages / package.name).symlink_to(package)
    return folder


def test_the_short_form_passes_on_a_cpu_in_an_environment_without_keepstep(tmp_path: Path) -> None:
    with running_doctor("", "cluster.json", "--cpu", "--venv", str(make_users_environment(tmp_path))) as command:
        checks = json.load(command.stdout)["items"]
        assert [check for check in checks if check["status"] != "pass"] == []
        assert (len(checks), command.wait()) == (9, 0)


def test_every_case_passes_on_a_cpu_unless_it_lacks_a_library() -> None:
    with running_doctor("", "cluster.json", "--full", "--cpu", "--state-gb", "0.01") as command:
        checks = {check["name"]: check for check in json.load(command.stdout)["items"]}
        assert {name: check["detail"] for name, check in checks.items() if check["status"] != "pass"} == {
            "LoRA": "not installed: peft",
            "QLoRA": "not installed: peft, bitsandbytes",
            "FP8": "not installed: transformer_engine for FP8",
        }
        assert (checks["size"]["figures"], command.wait()) == ({"bytes": 10**7}, 0)


@pytest.mark.parametrize("wait_for_file", ["cluster.json", "storage/**/*.log"], ids=["starting", "training"])
def test_ctrl_c_leaves_nothing_behind(wait_for_file: str) -> None:
    with running_doctor("0,1", wait_for_file) as command:
        command.send_signal(signal.SIGINT)
        assert (json.load(command.stdout)["ok"], command.wait()) == (False, 130)
