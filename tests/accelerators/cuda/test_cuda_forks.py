"""Forks can use CUDA after the imports of real libraries. If an import does start CUDA, ranks start cold."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.accelerators.forks import TRAINS, add_plugin, run_job

LIBRARIES = """
import sys
print("preloaded=", [name in sys.modules for name in ("accelerate", "lightning", "transformers.trainer", "deepspeed")])
import accelerate, lightning, deepspeed, keepstep.lightning, keepstep.transformers
from transformers import Trainer
"""
BEFORE_AND_AFTER = """
import ctypes, sys
from keepstep.launcher.launcher import preload_framework
from keepstep.launcher.preload.side_effects import find_started_device
assert preload_framework(sys.argv[1]) is None
print(find_started_device(), ctypes.c_long.in_dll(ctypes.CDLL("libcuda.so.1"), "fake_started_by").value)
exec(sys.argv[2])
print(find_started_device())
"""


@pytest.fixture(autouse=True)
def node(tmp_path: Path, stand_in: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    nvml, source = tmp_path / "libnvidia-ml.so.1", Path(__file__).with_name("counting_nvml.c")
    subprocess.run(["gcc", "-shared", "-fPIC", f"-Wl,-soname,{nvml.name}", source, "-o", nvml], check=True)
    monkeypatch.setenv("LD_PRELOAD", f"{nvml} {stand_in['LD_PRELOAD']}")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,3")
    monkeypatch.delenv("PYTORCH_NVML_BASED_CUDA_CHECK", raising=False)


def test_ranks_fork_after_the_trainers_and_deepspeed(tmp_path: Path) -> None:
    output, events = run_job(tmp_path, LIBRARIES + TRAINS)
    assert events == ""
    assert "preloaded= [True, True, True, True]" in output
    assert "device= cuda:0 of 2" in output


def test_a_plugin_that_only_asks_whether_cuda_is_available_makes_ranks_start_cold(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "site").mkdir()
    add_plugin(tmp_path / "site", "assert torch.cuda.is_available() and not torch.cuda.is_initialized()")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"))
    output, events = run_job(tmp_path, TRAINS)
    assert "device= cuda:0 of 2" in output
    assert "a plugin or site hook starts the GPU driver" in events


def test_a_site_hook_that_starts_cuda_makes_ranks_start_cold(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text("import ctypes; CUDA = ctypes.CDLL('libcuda.so.1'); CUDA.cuInit(0)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"))
    _, events = run_job(tmp_path, "import sitecustomize; assert sitecustomize.CUDA.cuInit(0) == 0", "plain")
    assert "a plugin or site hook starts the GPU driver" in events


@pytest.mark.parametrize(
    ("framework", "starts", "found"),
    [
        ("jax", "import flax, optax, jax; assert not find_started_device(); jax.devices()", "JAX's devices"),
        ("tensorflow", "import tensorflow as tf; tf.config.list_physical_devices()", "the GPU driver"),  # its wheel calls cuInit
    ],
)
def test_other_frameworks_start_on_first_use_and_not_at_import(framework: str, starts: str, found: str) -> None:
    done = subprocess.run([sys.executable, "-c", BEFORE_AND_AFTER, framework, starts], capture_output=True, text=True)
    assert done.stdout.splitlines() == ["None 0", found], done.stderr
