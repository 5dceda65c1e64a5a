"""StatefulDataLoader and the loaders of accelerate resume exactly, without reading their epoch again. tests/stacks has more cases."""

from pathlib import Path

import pytest

from tests.keepstep.frameworks.stream_runs import reads_of_exact_restart
from tests.keepstep.local_runs import note_texts
from tests.keepstep.warm import WarmLauncher

pytestmark = pytest.mark.slow


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("args", "ranks", "kills"),
    [
        ("lightning stateful stream workers", 1, [45, 48]),
        ("accelerate noise", 2, [23, 26]),  # the second is the last step of an epoch
        ("accelerate stateful stream", 2, [22, 24]),
    ],
)
def test_a_restart_seeks_instead_of_reading_the_epoch_again(
    warm_trainers: WarmLauncher, shm: Path, tmp_path: Path, args: str, ranks: int, kills: list[int]
) -> None:
    assert reads_of_exact_restart(warm_trainers, shm, tmp_path, ranks, args, kills) < 250


@pytest.mark.exhaustive
def test_a_stateful_loader_of_accelerate_shuffles_as_it_does_alone(warm_trainers: WarmLauncher, shm: Path, tmp_path: Path) -> None:
    (in_job,) = warm_trainers.run(shm, 1, "train_streams.py 3 accelerate stateful", [0], CWD=str(tmp_path))
    (alone,) = warm_trainers.run(None, 1, "train_streams.py 3 accelerate stateful bare", [0], CWD=str(tmp_path))
    assert in_job["step=3"] == alone["step=3"]


def test_a_trainer_goes_on_if_the_iterator_of_torchdata_does_not_fit(warm_trainers: WarmLauncher, shm: Path, tmp_path: Path) -> None:
    warm_trainers.run(shm, 1, "train_streams.py 2 lightning stateful held iterator", [0], CWD=str(tmp_path))
    assert "cannot follow model.data" in note_texts(shm, "StateNotSaved")


def test_a_prepared_loader_refuses_a_resize(warm_trainers: WarmLauncher, shm: Path, tmp_path: Path) -> None:
    warm_trainers.run(shm, 1, "train_streams.py 2 accelerate elastic", [0], CWD=str(tmp_path))
    assert "data is a DataLoaderShard" in note_texts(shm, "Misconfigured")


def test_lightning_does_not_use_up_the_first_batch_of_a_stream(warm_trainers: WarmLauncher, shm: Path, tmp_path: Path) -> None:
    (lines,) = warm_trainers.run(shm, 1, "train_streams.py 1 lightning stateful stream", [0], CWD=str(tmp_path))
    assert lines["step=1"].startswith("[0, 0, 1, 1,")
