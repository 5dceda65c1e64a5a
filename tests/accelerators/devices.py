"""What tests on both devices share."""

import shutil
from pathlib import Path

import pytest

PROGRAMS = Path(__file__).parent / "programs"
SIMULATED = {"PYTHONPATH": str(Path(__file__).parent / "simulated")}  # with it, `import torch` loads the simulated device
FOUR_GPUS = {"CUDA_VISIBLE_DEVICES": "0,1,2,3"}


def skip_without_compiler() -> None:
    if shutil.which("g++") is None:
        pytest.skip("the test devices need g++, which is not on the PATH")
