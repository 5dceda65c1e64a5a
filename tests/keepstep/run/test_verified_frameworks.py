"""Sharded ranks repeat their last step, and find the same result. Injected faults change it."""

from pathlib import Path

import pytest

from benchmarks.verification import FAULTS, SETUPS, count_verdicts
from tests.keepstep.local_runs import assert_verified
from tests.keepstep.warm import WarmLauncher

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize("way", ["fsdp", "zero"])
def test_sharded_ranks_repeat_a_step_exactly(warm: WarmLauncher, shm: Path, way: str) -> None:
    warm.run(shm, 2, f"train_sharded.py 3 {way}", [0, 0])  # after a kill, the other rank might overwrite step 2
    warm.run(shm, 2, f"train_sharded.py 3 {way}", [0, 0], {"step": 2, "source": "memory"})
    assert_verified(shm, 2)


@pytest.mark.parametrize("name", SETUPS)
def test_faults_differ_and_rounding_does_not(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KEEPSTEP_STAGE", "training")
    verdicts = count_verdicts(SETUPS[name], rounds=1, right_per_round=2)
    assert verdicts.pop("none").keys() <= {"exact", "close"}
    assert verdicts == {fault: {"differs": 1} for fault in FAULTS}
