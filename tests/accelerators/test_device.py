"""Each rank gets its own device and that device's backend."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from keepstep.frameworks.pytorch.device import CPU, choose_device
from keepstep.system.accelerators.vendors import NO_GPUS
from tests.accelerators.devices import PROGRAMS
from tests.accelerators.gpu_jobs import GIVEN_TWO
from tests.keepstep.warm import Warm


@pytest.mark.exhaustive
def test_each_rank_gets_its_own_device(simulated: Warm, shm: Path) -> None:
    ranks = simulated.run(shm, 2, f"{PROGRAMS}/show_device.py", [0, 0])
    assert [rank["device="] for rank in ranks] == ["sim:0", "sim:1"]
    assert "sim:simccl" in ranks[0]["backend="]


def test_a_script_on_a_mac_stays_on_the_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda **_: torch.device("mps"))
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: 1)
    monkeypatch.setattr(torch.accelerator, "set_device_index", lambda _: None)
    assert choose_device(0) == CPU


@pytest.mark.slow
@pytest.mark.parametrize(("chosen", "devices"), [({}, ["sim:0", "sim:1"]), ({"CHOSEN": "5"}, ["sim:0", "sim:0"])])
def test_a_script_may_choose_its_gpu(simulated: Warm, shm: Path, chosen: dict[str, str], devices: list[str]) -> None:
    assert [rank["device="] for rank in simulated.run(shm, 2, f"{PROGRAMS}/use_gpus.py keepstep", [0, 0], **GIVEN_TWO | chosen)] == devices


def test_a_job_without_gpus_takes_no_accelerator_that_ignores_their_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda **_: torch.device("xpu"))
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: 1)
    for name, value in NO_GPUS.items():
        monkeypatch.setenv(name, value)
    assert choose_device(0) == CPU
