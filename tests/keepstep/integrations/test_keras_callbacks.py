"""The callbacks of Keras, and the script's own, resume through kills and a stop."""

from pathlib import Path

import pytest

from keepstep.protocol.notes import read_notes
from tests.keepstep.frameworks.exact_resume import newest_complete_step
from tests.keepstep.warm import WarmLauncher

TWO_DEVICES = {"KEEPSTEP_FRAMEWORK": "tensorflow", "KEEPSTEP_STRATEGY": "mirrored", "KEEPSTEP_DEVICES": "2"}
# In the middle of an epoch, in ``on_epoch_end``, and in the second fit.
FAULTS = ["batch:6", "epoch:1:1", "stop:10", "epoch:2:0", "batch:22"]


def train_through(launcher: WarmLauncher, home: Path, faults: list[str]) -> dict[str, str]:
    """Train with a restart after each fault. Return the newest value of each line that the script prints."""
    home.mkdir()
    lines, restore = {}, None
    for fault in [*faults, ""]:
        code = -9 if fault.startswith(("batch", "epoch")) else 0
        (printed,) = launcher.run(home, 1, f"train_callbacks.py {fault}", [code], restore, CWD=str(home), **TWO_DEVICES)
        lines |= printed
        restore = {"step": newest_complete_step(home, 1), "source": "memory"}
    return lines


@pytest.mark.exhaustive
def test_faults_in_two_fits_change_no_weight_log_or_attribute(warm_tensorflow: WarmLauncher, shm: Path) -> None:
    undisturbed = train_through(warm_tensorflow, shm / "undisturbed", [])
    resumed = train_through(warm_tensorflow, shm / "resumed", FAULTS)

    assert any(line.startswith("weights=") for line in undisturbed)
    assert resumed == undisturbed
    assert not read_notes(shm / "resumed", ())
