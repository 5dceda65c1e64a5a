"""What `keepstep doctor --gpu` learns from the CUDA build of PyTorch."""

import pytest

from api.cli.gpu_doctor.checks import DetectedGpu
from api.cli.gpu_doctor.command import find_gpus


def test_the_doctor_finds_versions_and_the_visible_gpus(stand_in: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (stand_in | {"CUDA_VISIBLE_DEVICES": "3,1"}).items():
        monkeypatch.setenv(name, value)
    found, gpus = find_gpus()
    assert gpus == [DetectedGpu(name, "Stand-in H100", 80 << 30, in_use=False) for name in "31"]
    assert all(found["versions"][name][0].isdigit() for name in ("torch", "CUDA", "NCCL"))


def test_the_doctor_says_why_there_is_no_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    found, gpus = find_gpus()
    assert gpus == []
    assert "NVIDIA driver" in found["error"] or "No CUDA GPUs" in found["error"]
