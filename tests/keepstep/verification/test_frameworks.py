"""Killed ranks of each framework repeat their last step, and find the same result. Injected faults change it."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks.verification import FAULTS, SETUPS, count_verdicts
from tests.keepstep.frameworks.exact_resume import newest_complete_step
from tests.keepstep.local_runs import assert_verified
from tests.keepstep.warm import Warm

pytestmark = pytest.mark.exhaustive


def kill_and_repeat(launcher: Warm, shm: Path, ranks: int, command: str, kill: str, **variables: str) -> None:
    launcher.run(shm, ranks, f"{command} {kill}", [-9] * ranks, **variables)
    restore = {"step": newest_complete_step(shm, ranks) - 1, "source": "memory"}
    launcher.run(shm, ranks, command, [0] * ranks, restore, **variables)
    assert_verified(shm, ranks)


@pytest.mark.parametrize("way", ["fsdp", "zero"])
def test_sharded_ranks(warm: Warm, shm: Path, way: str) -> None:
    warm.run(shm, 2, f"train_sharded.py 3 {way}", [0, 0])  # after a kill, the other rank might overwrite step 2
    warm.run(shm, 2, f"train_sharded.py 3 {way}", [0, 0], {"step": 2, "source": "memory"})
    assert_verified(shm, 2)


def test_keras_on_two_devices(warm_tensorflow: Warm, shm: Path) -> None:
    kill_and_repeat(warm_tensorflow, shm, 1, "train_keras.py 1", "kill:5", KEEPSTEP_FRAMEWORK="tensorflow", KEEPSTEP_DEVICES="2")


@pytest.mark.parametrize("library", ["lightning", "transformers"])
def test_trainers(warm_trainers: Warm, shm: Path, tmp_path: Path, library: str) -> None:
    kill_and_repeat(warm_trainers, shm, 1, f"train_trainers.py {library}", "kill:4", OUT=str(tmp_path), TORCHELASTIC_RUN_ID="test")


@pytest.mark.parametrize("name", SETUPS)
def test_faults_differ_and_rounding_does_not(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KEEPSTEP_STAGE", "training")
    verdicts = count_verdicts(SETUPS[name], rounds=1, right_per_round=2)
    assert verdicts.pop("none").keys() <= {"exact", "close"}
    assert verdicts == {fault: {"differs": 1} for fault in FAULTS}
