"""Each rank gets its own device, or stays on the CPU."""

from pathlib import Path

import pytest
import torch

from keepstep.frameworks.pytorch.device import CPU, choose_device
from keepstep.system.accelerators.vendors import NO_GPUS
from tests.accelerators.devices import PROGRAMS
from tests.accelerators.gpu_jobs import GIVEN_TWO
from tests.keepstep.warm import WarmLauncher


@pytest.mark.slow
@pytest.mark.parametrize(
    ("chosen", "devices"),
    [({}, ["sim:0", "sim:1"]), ({"CHOSEN": "5"}, ["sim:0", "sim:0"])],
    ids=["KeepStep chooses", "the script sets CUDA_VISIBLE_DEVICES"],
)
def test_a_script_may_choose_its_gpu(simulated: WarmLauncher, shm: Path, chosen: dict[str, str], devices: list[str]) -> None:
    assert [rank["device="] for rank in simulated.run(shm, 2, f"{PROGRAMS}/use_gpus.py keepstep", [0, 0], **GIVEN_TWO | chosen)] == devices


@pytest.mark.parametrize(("accelerator", "variables"), [("mps", {}), ("xpu", NO_GPUS)], ids=["a Mac", "a job without GPUs"])
def test_a_rank_stays_on_the_cpu(monkeypatch: pytest.MonkeyPatch, accelerator: str, variables: dict[str, str]) -> None:
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda **_: torch.device(accelerator))
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: 1)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert choose_device(0) == CPU
