"""The protection describes the loop that runs now."""

from pathlib import Path

import pytest

from tests.keepstep.warm import WarmLauncher

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize(
    ("phases", "levels"),
    [
        ("restore protected plain", "snapshots none"),
        ("restore protected plain_with_saved_model", "snapshots none"),
        ("restore protected steps_with_other_model", "snapshots none"),
        ("restore one_function_twice", "snapshots none"),
        ("restore protected end_stage plain", "snapshots none"),
        ("restore protected plain restore protected plain", "snapshots none snapshots none"),
        ("restore protected plain next_phase", "snapshots none snapshots"),
        ("restore with_inner_work", "snapshots"),
        ("restore protected next_phase", "snapshots"),
        ("fit", "snapshots"),
        ("fit plain fit", "snapshots none snapshots"),
        ("fit_with_callback plain", "snapshots none"),
        ("fit_without_snapshots plain", "own_checkpoints none"),
    ],
)
def test_the_level_follows_the_loops(warm_trainers: WarmLauncher, shm: Path, tmp_path: Path, phases: str, levels: str) -> None:
    (lines,) = warm_trainers.run(shm, 1, f"train_loops.py {phases}", [0], CWD=str(tmp_path))
    assert lines["levels="] == levels


def test_the_level_drops_although_a_restart_has_passed_the_first_loop_without_a_step(warm_trainers: WarmLauncher, shm: Path) -> None:
    warm_trainers.run(shm, 1, "train_loops.py restore protected", [0])
    (lines,) = warm_trainers.run(shm, 1, "train_loops.py restore protected plain", [0], {"step": 3, "source": "memory"})
    assert lines["levels="] == "snapshots none"
