"""What a restore does to CUDA's generators and to its allocator."""

import json
from pathlib import Path

from tests.accelerators.devices import PROGRAMS
from tests.keepstep.warm import WarmLauncher


def test_random_offsets_and_addresses_survive_a_restore(cuda: WarmLauncher, shm: Path) -> None:
    (first,) = cuda.run(shm, 1, f"{PROGRAMS}/cuda_state.py", [0])
    (second,) = cuda.run(shm, 1, f"{PROGRAMS}/cuda_state.py", [0], {"step": 1, "source": "memory"})
    assert all(json.loads(first["saved="]))
    assert second["restored="] == first["saved="]
    assert (second["in_place="], second["drew="]) == ("True", "True")
    assert int(second["extra_bytes="]) < 1 << 20  # the optimizer has 16 tensors of this size
