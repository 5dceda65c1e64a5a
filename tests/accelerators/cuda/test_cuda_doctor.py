"""The job of `keepstep doctor --gpu` runs on the CUDA build of PyTorch."""

import pytest

from api.cli.gpu_doctor.command import run_bare


def test_the_bare_run_times_its_steps_on_each_gpu(stand_in: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (stand_in | {"CUDA_VISIBLE_DEVICES": "3,1"}).items():
        monkeypatch.setenv(name, value)
    bare = run_bare(2, ["8000000", "CUDA_VISIBLE_DEVICES"])
    assert bare.problem is None, bare.log
    assert bare.values_by_rank("gpu") == ["3", "1"]
    assert [len(times) for times in bare.values_by_rank("began_at")] == [30, 30]
