"""The GPT of `keepstep doctor --gpu` runs on the CUDA build of PyTorch, with its settings for GPUs."""

import sys

import pytest

from api.cli.gpu_doctor import jobs
from api.cli.gpu_doctor.cases import Case


@pytest.mark.parametrize("options", ["--deterministic --side-stream", "--wrap fsdp", "--wrap offload", "--dtype float16"])
def test_the_bare_run_reports_its_steps_on_each_gpu(stand_in, monkeypatch, tmp_path, options):
    for name, value in (stand_in | {"CUDA_VISIBLE_DEVICES": "3,1"}).items():
        monkeypatch.setenv(name, value)
    case = Case("tiny", f"gpt.py --width 64 --layers 1 {options}", faults=(), last_steps=3)
    bare = jobs.Testbed(None, tmp_path, sys.prefix, gpus=2).run_bare(case)
    assert bare.problem is None, bare.log
    assert bare.newest_by_rank("device") == {0: "cuda:0", 1: "cuda:1"}
    assert bare.newest_by_rank("step") == {0: 3, 1: 3}
