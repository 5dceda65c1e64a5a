"""An import that starts the device costs a cold start, never the job."""

from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.launcher.preload.side_effects import find_started_device
from keepstep.system.accelerators.vendors import AMD
from tests.accelerators.devices import SIMULATED
from tests.accelerators.forks import TRAINS, add_plugin, run_job

pytestmark = pytest.mark.slow

STARTS_DEVICE = "import simulated_device; torch.ones(1, device='sim')"
BY_PLUGIN = "a plugin or site hook starts PyTorch's accelerator while pytorch loads"


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder on the module path of a node with the simulated device. The job gets two of its GPUs."""
    (tmp_path / "site").mkdir()
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path / 'site'}:{SIMULATED['PYTHONPATH']}")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,3")
    return tmp_path / "site"


def test_an_open_kfd_file_shows_that_amds_runtime_has_started(tmp_path: Path) -> None:
    vendor = replace(AMD, runtime_file=str(tmp_path / "kfd"))
    assert find_started_device([vendor]) != "the GPU driver"  # other tests may have started a framework
    with open(tmp_path / "kfd", "w"):
        assert find_started_device([vendor]) == "the GPU driver"


@pytest.mark.exhaustive
def test_a_plugin_that_starts_the_device_makes_ranks_start_cold(tmp_path: Path, site: Path) -> None:
    add_plugin(site, STARTS_DEVICE)
    output, events = run_job(tmp_path, TRAINS)
    assert "device= sim:0 of 2" in output
    assert events.startswith("ColdStart: ")
    assert f"they need a new interpreter: {BY_PLUGIN}" in events


@pytest.mark.exhaustive
def test_a_launcher_frees_the_device_that_a_library_started(tmp_path: Path, site: Path) -> None:
    (tmp_path / "held").touch()
    # Not on PYTHONPATH, where it would count as the script's own module.
    (tmp_path / "accelerate.py").write_text(f"import torch\n{STARTS_DEVICE}\nheld = open({str(tmp_path / 'held')!r})")
    (site / "sitecustomize.py").write_text(f"import sys; sys.path.insert(0, {str(tmp_path)!r})")
    shows_launcher = "import os, psutil; print('launcher holds', [file.path for file in psutil.Process(os.getppid()).open_files()])"
    output, events = run_job(tmp_path, f"import accelerate\n{TRAINS}\n{shows_launcher}")
    assert "device= sim:0 of 2" in output
    assert "/held'" not in output
    assert "import accelerate again: it starts PyTorch's accelerator" in events
    assert "new interpreter" not in events
