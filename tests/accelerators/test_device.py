"""Each rank gets its own device and that device's backend."""

from __future__ import annotations

from pathlib import Path

from tests.accelerators.devices import PROGRAMS
from tests.keepstep.warm import Warm


def test_each_rank_gets_its_own_device(simulated: Warm, shm: Path) -> None:
    ranks = simulated.run(shm, 2, f"{PROGRAMS}/show_device.py", [0, 0])
    assert [rank["device="] for rank in ranks] == ["sim:0", "sim:1"]
    assert "sim:simccl" in ranks[0]["backend="]
