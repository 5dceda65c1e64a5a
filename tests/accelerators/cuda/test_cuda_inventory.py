"""What `keepstep doctor --gpu` learns from the CUDA build of PyTorch."""

import sys
from pathlib import Path

import pytest

from api.cli.gpu_doctor.checks import DetectedGpu
from api.cli.gpu_doctor.machine import find_inventory


def test_the_doctor_finds_versions_and_the_visible_gpus(stand_in: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (stand_in | {"CUDA_VISIBLE_DEVICES": "3,1"}).items():
        monkeypatch.setenv(name, value)
    found = find_inventory(Path(sys.prefix))
    assert found.gpus == [DetectedGpu(name, "Stand-in H100", 80 << 30, in_use=False) for name in "31"]
    assert all(found.versions[name][0].isdigit() for name in ("torch", "CUDA", "NCCL"))


def test_the_doctor_says_why_there_is_no_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    found = find_inventory(Path(sys.prefix))
    assert found.gpus == []
    assert "NVIDIA driver" in found.error or "No CUDA GPUs" in found.error
