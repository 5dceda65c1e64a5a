"""The parts of real scripts resume bit for bit: accumulation windows, scaler, EMA, loaders with workers. Real ranks, gloo."""

import json
from collections import Counter
from pathlib import Path

import pytest

from tests.keepstep.frameworks.exact_resume import assert_exact_resume, newest_complete_step, training_lines
from tests.keepstep.warm import WarmLauncher

pytestmark = pytest.mark.exhaustive


def test_accumulation_windows_with_a_step_per_micro_batch(warm: WarmLauncher, shm: Path) -> None:
    straight = assert_exact_resume(warm, shm, 2, 8, "train_parts.py STEPS micro workers", {4: 3, 7: 6})
    assert len({rest.split("scale=")[1].split()[0] for key, rest in straight[0].items() if key.startswith("step=")}) > 1


def test_ranks_that_are_adrift_in_a_window_keep_a_step_in_common(warm: WarmLauncher, shm: Path) -> None:
    """A checkpoint that is due in the middle of a window waits for its end too."""
    assert_exact_resume(warm, shm, 2, 9, "train_parts.py STEPS adrift batches", {4: 3, 7: 6}, KEEPSTEP_EVERY_STEPS="4")


@pytest.mark.parametrize("loader", ["stateful", "workers"])
def test_three_epochs_with_kills_train_on_each_sample_as_often_as_without(warm: WarmLauncher, shm: Path, loader: str) -> None:
    """Kills in the middle of an epoch, at its end and at the first step of the next; prefetched batches do not count."""
    steps, kills = (33, {7: 7, 11: 10, 12: 12}) if loader == "stateful" else (18, {2: 2, 6: 6, 7: 7})
    (straight,) = assert_exact_resume(warm, shm, 1, steps, f"train_parts.py STEPS single {loader}", kills)
    samples = [json.loads(rest.split("samples=")[1]) for key, rest in straight.items() if key.startswith("step=")]
    per_epoch = steps // 3
    for epoch in range(3):
        counted = Counter(n for batch in samples[epoch * per_epoch : (epoch + 1) * per_epoch] for n in batch)
        assert set(counted.values()) == {1}
        assert len(counted) in (44, 47)
    assert samples[:per_epoch] != samples[per_epoch : 2 * per_epoch]


def test_buckets_of_three_ranks_keep_their_order(warm: WarmLauncher, shm: Path) -> None:
    """The order of additions changes the last bits."""
    (straight, *_) = warm.run(None, 3, "train_order.py 5", [0] * 3)
    warm.run(shm, 3, "train_order.py 2", [0] * 3)
    resumed = warm.run(shm, 3, "train_order.py 5", [0] * 3, {"step": 2, "source": "memory", "staged": None})
    assert [training_lines(output) for output in resumed] == [{f"step={n}": straight[f"step={n}"] for n in (3, 4, 5)}] * 3


FAILS_AFTER_SIX_STEPS = """
import keepstep, torch
run = keepstep.start()
run.restore(weight=torch.ones(2))
for _ in range(6):
    run.step()
raise RuntimeError("in the middle of a step")
"""


def test_an_exception_takes_no_last_snapshot(warm: WarmLauncher, shm: Path, tmp_path: Path) -> None:
    (script := tmp_path / "fails.py").write_text(FAILS_AFTER_SIX_STEPS)
    warm.run(shm, 1, str(script), [1], KEEPSTEP_SNAPSHOT_EVERY="4")

    assert newest_complete_step(shm, 1) == 4
