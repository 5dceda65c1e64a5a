"""Promises 1 and 4 for the habits of real scripts, without a cluster: after a kill, equal weights or a named warning."""

from pathlib import Path

import pytest

from tests.keepstep.conftest import shm, warm_tensorflow, warm_trainers  # noqa: F401
from tests.keepstep.single_rank import SingleRank
from tests.keepstep.warm import WarmLauncher

pytestmark = pytest.mark.slow

# The command, and the step in which it is killed.
RESUME_EXACTLY = [
    ("own_loop.py plain", 7),
    ("own_loop.py plain", 14),
    ("own_loop.py accumulation", 14),
    ("own_loop.py loader_workers", 14),
    ("own_loop.py prefetch", 14),
    ("with_trainer.py plain", 12),
    ("with_trainer.py accumulation", 9),
    ("with_trainer.py best_model", 9),
    ("with_trainer.py persistent_workers", 12),
    ("with_lightning.py persistent_workers", 14),
    ("with_lightning.py weight_averaging", 14),
    ("with_lightning.py early_stopping", 14),
    ("with_lightning.py callback_attribute", 14),
]
# The command, and its warning.
LOSE_STATE = [
    ("own_loop.py forgets_optimizer", "ResumeDiffers"),
    ("own_loop.py forgets_schedule", "StateNotSaved"),
    ("own_loop.py forgets_data", "ResumeDiffers"),
    ("own_loop.py forgets_average", "StateNotSaved"),
    ("own_loop.py resets_rate", "ResumeDiffers"),
]


@pytest.fixture
def rank(warm_trainers: WarmLauncher, shm: Path, tmp_path: Path) -> SingleRank:  # noqa: F811
    return SingleRank(warm_trainers, shm, tmp_path)


@pytest.fixture
def keras_rank(warm_tensorflow: WarmLauncher, shm: Path, tmp_path: Path) -> SingleRank:  # noqa: F811
    return SingleRank(warm_tensorflow, shm, tmp_path)


@pytest.mark.parametrize(("command", "kill_at"), RESUME_EXACTLY)
def test_a_killed_script_ends_with_the_weights_of_a_bare_run(rank: SingleRank, command: str, kill_at: int) -> None:
    result = rank.train(command, kill_at)

    assert result.weights == rank.train_bare(command)
    assert result.steps.count(1) == 1
    assert result.warnings == set()


def test_each_fold_gets_its_own_state_back(rank: SingleRank) -> None:
    result = rank.train("folds.py", kill_at=34)

    assert result.weights == rank.train_bare("folds.py")
    assert result.steps.count(1) == 1
    assert result.steps.count(21) == 1


@pytest.mark.parametrize("command", ["unchanged_keras.py early_stopping", "unchanged_keras.py plateau"])
def test_a_killed_keras_script_ends_with_the_weights_of_a_bare_run(keras_rank: SingleRank, command: str) -> None:
    result = keras_rank.train(command, kill_at=14)

    assert result.weights == keras_rank.train_bare(command)
    assert result.steps.count(1) == 1


@pytest.mark.parametrize(("command", "warning"), LOSE_STATE)
def test_a_killed_script_that_loses_state_gets_a_warning(rank: SingleRank, command: str, warning: str) -> None:
    result = rank.train(command, kill_at=14)

    assert result.weights != rank.train_bare(command)
    assert warning in result.warnings


def test_a_killed_script_with_its_own_prefetcher_is_exact_or_gets_a_warning(rank: SingleRank) -> None:
    command = "own_loop.py prefetch_thread"
    result = rank.train(command, kill_at=14)

    assert result.weights == rank.train_bare(command) or "ResumeDiffers" in result.warnings
