"""An import that starts the device costs a cold start, never the job."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.accelerators.vendors import AMD
from keepstep.launcher.preload.started_device import find_started_device
from tests.accelerators.devices import SIMULATED
from tests.accelerators.forks import TRAINS, add_plugin, run_job, warm_launcher
from workers.contract.health import Usage
from workers.health import monitor

pytestmark = pytest.mark.slow

STARTS = "import simulated_device; torch.ones(1, device='sim')"
BY_PLUGIN = "a plugin or site hook starts PyTorch's accelerator while pytorch loads"
# What the check sees of a started JAX, without the seconds that its import takes.
STARTED_JAX = "import sys, types; sys.modules['jax._src.xla_bridge'] = types.SimpleNamespace(backends_are_initialized=lambda: True)"


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder on the module path of a node with the simulated device. The job gets two of its GPUs."""
    (tmp_path / "site").mkdir()
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path / 'site'}:{SIMULATED['PYTHONPATH']}")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,3")
    return tmp_path / "site"


def test_an_open_file_shows_amds_runtime(tmp_path: Path) -> None:
    vendor = replace(AMD, runtime_file=str(tmp_path / "kfd"))
    assert find_started_device([vendor]) != "the GPU driver"  # other tests may have started a framework
    with open(tmp_path / "kfd", "w"):
        assert find_started_device([vendor]) == "the GPU driver"


@pytest.mark.exhaustive
def test_a_plugin_that_starts_the_device_makes_ranks_start_cold(tmp_path: Path, site: Path) -> None:
    add_plugin(site, STARTS)
    output, events = run_job(tmp_path, TRAINS)
    assert "device= sim:0 of 2" in output
    assert events.startswith("ColdStart: ")
    assert f"they need a new interpreter: {BY_PLUGIN}" in events


@pytest.mark.exhaustive
def test_a_warm_launcher_that_has_started_the_device_exits(tmp_path: Path, site: Path) -> None:
    add_plugin(site, STARTS)
    with warm_launcher(tmp_path) as warm:
        assert f"which takes seconds: {BY_PLUGIN}" in run_job(tmp_path, "", warm)[1]
        assert warm.process() is None


@pytest.mark.exhaustive
def test_a_launcher_frees_the_device_that_a_library_started(tmp_path: Path, site: Path) -> None:
    (tmp_path / "held").touch()
    # Not on PYTHONPATH, where it would count as the script's own module.
    (tmp_path / "accelerate.py").write_text(f"import torch\n{STARTS}\nheld = open({str(tmp_path / 'held')!r})")
    (site / "sitecustomize.py").write_text(f"import sys; sys.path.insert(0, {str(tmp_path)!r})")
    shows_launcher = "import os, psutil; print('launcher holds', [file.path for file in psutil.Process(os.getppid()).open_files()])"
    with warm_launcher(tmp_path) as warm:
        output, events = run_job(tmp_path, f"import accelerate\n{TRAINS}\n{shows_launcher}", warm)
    assert "device= sim:0 of 2" in output
    assert "/held'" not in output
    assert "import accelerate again: it starts PyTorch's accelerator" in events
    assert "new interpreter" not in events


@pytest.mark.exhaustive
def test_a_job_does_not_get_the_warm_launchers_number_of_gpus(tmp_path: Path, site: Path) -> None:
    add_plugin(site, "import simulated_device; GPUS = torch.sim.device_count()")
    with warm_launcher(tmp_path) as warm:
        output, events = run_job(tmp_path, "import eager; print('counted', eager.GPUS)", warm)
    assert "counted 2" in output
    assert "a plugin reads CUDA_VISIBLE_DEVICES while pytorch loads" in events
    assert "new interpreter" not in events


def test_an_unusable_warm_launcher_is_not_started_again(tmp_path: Path, site: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    starts = tmp_path / "starts"
    (site / "sitecustomize.py").write_text(f"{STARTED_JAX}\nif 'warm' in sys.orig_argv: open({str(starts)!r}, 'a').write('.')")
    monkeypatch.setattr(monitor, "SHM", tmp_path)
    monkeypatch.setattr(monitor, "cgroup_percent", float)
    with warm_launcher(tmp_path, "plain") as warm:
        for _ in range(2):
            assert "a plugin or site hook starts JAX's devices" in run_job(tmp_path, "", warm, "plain")[1]
        assert starts.read_text() == "."
        os.rename(warm.home, warm.home.with_name("jax"))  # a monitor starts only real frameworks
        monitor.WarmLauncherManager(warm.home.parent, ["jax"]).tend(Usage(cpu_percent=1, memory_percent=10))
        assert starts.read_text() == "."
