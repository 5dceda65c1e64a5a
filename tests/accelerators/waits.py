"""Checks that both devices must pass: how often the host waits, and snapshots into page-locked memory."""

from pathlib import Path

from tests.accelerators.devices import PROGRAMS
from tests.keepstep.warm import WarmLauncher


def check_steps_do_not_wait(launcher: WarmLauncher, shm: Path, world_size: int) -> None:
    for rank in launcher.run(shm, world_size, f"{PROGRAMS}/count_waits.py 12", [0] * world_size, KEEPSTEP_SNAPSHOT_EVERY="6"):
        # In steps 3 and 10, KeepStep compares the replicas.
        assert rank["waited="] == "3 6 10 12", rank
        assert float(rank["communication="]) > 0


def check_download(launcher: WarmLauncher, shm: Path) -> None:
    (rank,) = launcher.run(shm, 1, f"{PROGRAMS}/download_state.py", [0])
    assert rank["waits="] == "3"  # for 20 tensors: for the step, for other streams and devices, and for the copies
    assert (rank["locked="], rank["left="]) == ("True True", "0 0"), rank


def train_in_background(launcher: WarmLauncher, shm: Path, case: str, code: int = 0) -> dict[str, str]:
    return launcher.run(shm, 1, f"{PROGRAMS}/download_in_background.py {case}", [code], KEEPSTEP_BACKGROUND_MB="0")[0]
