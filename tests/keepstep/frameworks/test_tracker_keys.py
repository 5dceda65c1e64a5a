"""A run of a tracker is recognized after a restart. tests/stacks has the tests with W&B and MLflow."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.frameworks.trackers.identity import stable_name


@pytest.mark.parametrize(
    ("before", "after", "same"),
    [
        ("gpt-2026-01-31_23-59-59", "gpt-2026-02-01_00-00-07", True),
        ("gpt_20260131_235959", "gpt_20260201_000007", True),
        ("run1767225599.25", "run1767225607.125", True),
        ("Jan31_23-59-59_gpu-1", "Feb01_00-00-07_gpu-2", True),
        ("gpt-12345678", "gpt-9f3ac01b", True),
        ("resnet50_42", "resnet18_43", False),
        ("lr0.000001", "lr0.000005", False),
        ("ckpt-100000", "ckpt-200000", False),
        ("fold-1", "fold-2", False),
        ("lr=0.001", "lr=0.003", False),
    ],
)
def test_names_count_without_times_and_hosts(before: str, after: str, same: bool) -> None:
    assert (stable_name(before, "gpu-1") == stable_name(after, "gpu-2")) == same


@pytest.mark.slow
def test_a_new_interpreter_reopens_the_folders_of_its_job(tmp_path: Path) -> None:
    code = "import sys; sys.modules['torch'] = None; "
    code += "from tensorboardX import SummaryWriter as W; print(W().logdir, W().logdir, W('own').logdir)"

    def folders(job: str) -> list[str]:
        env = os.environ | {"PYTHONPATH": str(FRAMEWORKS["pytorch"].site), "KEEPSTEP_JOB_ID": job}
        return subprocess.check_output([sys.executable, "-c", code], env=env, cwd=tmp_path, text=True).split()

    first = folders("job")
    assert len(set(first)) == 3
    assert folders("job") == first
    assert set(folders("retry")) & set(first) == {"own"}
