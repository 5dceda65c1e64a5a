"""A rank gets its GPU and NCCL."""

from pathlib import Path

from tests.accelerators.devices import PROGRAMS
from tests.keepstep.warm import WarmLauncher


def test_a_rank_gets_its_gpu_and_nccl(cuda: WarmLauncher, shm: Path) -> None:
    (rank,) = cuda.run(shm, 1, f"{PROGRAMS}/show_device.py", [0])
    assert rank["device="] == "cuda:0"
    assert "cuda:nccl" in rank["backend="]
