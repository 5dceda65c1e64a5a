"""What tests on both devices share."""

from __future__ import annotations

from pathlib import Path

PROGRAMS = Path(__file__).parent / "programs"
SIMULATED = {"PYTHONPATH": str(Path(__file__).parent / "simulated")}  # with it, `import torch` loads the simulated device
FOUR_GPUS = {"CUDA_VISIBLE_DEVICES": "0,1,2,3"}
