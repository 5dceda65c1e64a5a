"""FullyShardedDataParallel as a part, and accumulation windows that cannot be saved."""

from pathlib import Path

import pytest

from keepstep.snapshot.slots import pinned_steps
from tests.keepstep.frameworks.exact_resume import step_lines
from tests.keepstep.frameworks.sharded_runs import ShardedRuns
from tests.keepstep.warm import WarmLauncher

pytestmark = pytest.mark.slow


@pytest.fixture
def runs(warm: WarmLauncher, shm: Path, tmp_path: Path) -> ShardedRuns:
    return ShardedRuns(warm, shm, tmp_path, "train_flat.py fsdp")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("options", "ranks", "kills"),
    [
        ("evaluates background", 2, {5: 5}),
        ("orig evaluates bf16 background", 3, {5: 5}),
        ("orig gradients_only accumulates", 2, {5: 3}),
        ("orig", 1, {5: 5}),
        ("critic version2", 2, {5: 3}),
    ],
)
def test_exact_resume_and_export(runs: ShardedRuns, options: str, ranks: int, kills: dict[int, int]) -> None:
    runs.ranks = ranks
    runs.assert_exact(options, kills)


@pytest.mark.exhaustive
def test_ranks_gather_alike_if_one_skips_a_snapshot(runs: ShardedRuns) -> None:
    assert len(step_lines(runs.run("critic version2 synced evaluates skips", STEPS="4"))) == 4


@pytest.mark.exhaustive
def test_a_stop_and_a_checkpoint_wait_for_the_end_of_the_window(runs: ShardedRuns) -> None:
    runs.ranks = 1  # it would stop at once
    assert len(step_lines(runs.run("accumulates term:4"))) == 6
    assert pinned_steps(runs.shm, [0]) == {0: 6}
    runs.run("accumulates kill:7", code=-9, KEEPSTEP_EVERY_STEPS="4")
    assert pinned_steps(runs.shm, [0]) == {0: 6}


@pytest.mark.exhaustive
def test_extending_a_training_that_ended_inside_a_window_warns(runs: ShardedRuns) -> None:
    runs.run("accumulates", STEPS="4")
    assert not runs.warnings()
    runs.run("accumulates", after=4)
    assert "ended inside an accumulation window" in runs.warnings()


def test_a_write_during_a_background_copy_is_noticed(runs: ShardedRuns) -> None:
    runs.run("orig clamps", KEEPSTEP_BACKGROUND_MB="0")
    assert "Your script changed model/" in runs.warnings()


@pytest.mark.parametrize("options", ["inner", pytest.param("inner orig", marks=pytest.mark.exhaustive)])
def test_the_module_inside_the_wrapper_is_refused(runs: ShardedRuns, options: str) -> None:
    runs.run(options, code=1)
    assert "Pass that wrapper instead" in runs.launcher.text(0)
