"""The order of training data: each sample once per epoch, the same for any number of ranks, resumable at every batch."""

import random
from typing import Any

import numpy as np
import pytest
import torch

from keepstep.data import Batches
from keepstep.run.errors import is_crash
from keepstep.state.tree import StateError


def epoch_samples(length: int, batch: int, ranks: int, number: int = 0, **kw: Any) -> list[list[list[int]]]:
    """Sample numbers by step and rank."""
    parts = []
    for rank in range(ranks):
        data = Batches(length, batch, seed=7, rank=rank, world_size=ranks, **kw)
        for _ in range(number):
            list(data)
        assert data.epoch == number
        parts.append([b.tolist() for b in data])
    return [list(step) for step in zip(*parts, strict=True)]


@pytest.mark.parametrize(("length", "batch"), [(20, 4), (23, 4), (9, 9), (5, 5)])
@pytest.mark.parametrize("ranks", [1, 2, 3])
def test_an_epoch_has_each_sample_once_unless_its_last_batch_is_too_small_for_the_ranks(length: int, batch: int, ranks: int) -> None:
    seen = sorted(sample for step in epoch_samples(length, batch, ranks) for part in step for sample in part)
    left_out = length % batch if length % batch < ranks else 0
    assert len(seen) == len(set(seen)) == length - left_out


def test_a_step_has_the_same_samples_for_any_number_of_ranks() -> None:
    merged = [[[sample for part in step for sample in part] for step in epoch_samples(24, 6, ranks, number=2)] for ranks in (1, 2, 3)]
    assert merged[0] == merged[1] == merged[2]


def test_epochs_and_seeds_differ() -> None:
    assert epoch_samples(20, 20, 1) != epoch_samples(20, 20, 1, number=1)
    assert epoch_samples(20, 20, 1, shuffle=False)[0][0] == list(range(20))
    other = Batches(20, 20, seed=8, rank=0, world_size=1)
    assert [next(iter(other)).tolist()] != epoch_samples(20, 20, 1)[0]


@pytest.mark.parametrize("stop", [0, 3, 5, 11])
def test_resume_continues_with_the_very_next_batch(stop: int) -> None:
    def fresh() -> Batches:
        return Batches(22, 5, seed=1, rank=0, world_size=1)

    straight = fresh().forever()
    expected = [next(straight).tolist() for _ in range(16)]
    first = fresh()
    before = first.forever()
    seen = [next(before).tolist() for _ in range(stop)]
    second = fresh()
    second.load_state_dict(first.state_dict())
    after = second.forever()
    seen += [next(after).tolist() for _ in range(16 - stop)]
    assert seen == expected


def test_a_tuple_gives_matching_rows_of_its_arrays_and_tensors() -> None:
    x, y = np.arange(12).reshape(6, 2), torch.arange(6)
    got_x, got_y = next(iter(Batches((x, y), 3, seed=1, rank=0, world_size=1)))
    assert type(got_x) is np.ndarray
    assert type(got_y) is torch.Tensor
    assert got_x[:, 0].tolist() == [2 * i for i in got_y.tolist()]


@pytest.mark.parametrize(
    ("kw", "words"),
    [
        ({"batch_size": 0}, "batch_size is 0"),
        ({"batch_size": 11}, r"and 10 \(samples\)"),
        ({"batch_size": 1, "rank": 0, "world_size": 2}, r"between 2 \(ranks\)"),
        ({"batch_size": 4, "rank": 2, "world_size": 2}, "rank is 2, but must be between 0 and 1"),
    ],
)
def test_bad_arguments_are_named(kw: dict[str, int], words: str) -> None:
    with pytest.raises(ValueError, match=words):
        Batches(10, **kw)


@pytest.mark.parametrize(("change", "words"), [({"length": 9}, "length"), ({"seed": 3}, "seed"), ({"sample": 3}, "middle of a batch")])
def test_a_position_in_other_data_is_refused(change: dict[str, int], words: str) -> None:
    data = Batches(10, 2, rank=0, world_size=1)
    with pytest.raises(StateError, match=words):
        data.load_state_dict(data.state_dict() | change)


@pytest.mark.parametrize("data", [[1, 2], range(2), {"x": 1, "y": 2}, (np.zeros(2), [1, 2])])
def test_data_that_is_no_array_is_the_error_of_the_script(data: Any) -> None:
    with pytest.raises(ValueError, match="Pass an array") as raised:
        next(iter(Batches(data, 2)))
    assert not is_crash(raised.value)


class Numbers:
    def __init__(self, count: int) -> None:
        self.count = count

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, number: int) -> tuple[int, float]:
        return number, random.random()


def load_epoch(workers: int, skip: int, ranks: int = 1) -> list[list[tuple[int, float]]]:
    """Return each rank's (sample, random number) pairs of one epoch, after ``skip`` batches."""
    found = []
    for rank in range(ranks):
        data = Batches(22, 6, seed=2, rank=rank, world_size=ranks)
        data.load_state_dict(data.state_dict() | {"sample": 6 * skip})
        loader = data.loader(Numbers(22), num_workers=workers, collate_fn=list)
        assert len(loader.dataset) == 22
        found.append([pair for batch in loader for pair in batch])
        assert data.epoch == 1
    return found


def test_a_loader_gives_what_batches_give() -> None:
    data = Batches(22, 6, seed=2, rank=0, world_size=1)
    assert [pair[0] for pair in load_epoch(0, 0)[0]] == np.concatenate(list(data)).tolist()
    assert len(Batches(22, 6, seed=2, rank=0, world_size=1).loader(Numbers(22))) == 4


@pytest.mark.exhaustive
def test_what_a_worker_draws_depends_on_the_sample_only() -> None:
    (whole,) = load_epoch(1, 0)
    assert len({draw for _, draw in whole}) == 22
    assert load_epoch(2, 2)[0] == whole[12:]
    assert sorted(pair for part in load_epoch(1, 0, ranks=2) for pair in part) == sorted(whole)


def test_prefetch_leaves_the_position_and_torchs_generator_alone() -> None:
    torch.manual_seed(1)
    before = torch.get_rng_state()
    data = Batches(22, 6, seed=2, rank=0, world_size=1)
    batches = iter(data.loader(Numbers(22), num_workers=2, prefetch_factor=2))
    next(batches)
    assert data.state_dict()["sample"] == 6
    assert torch.equal(torch.get_rng_state(), before)


@pytest.mark.parametrize(
    ("count", "options", "words"),
    [(21, {}, "the dataset has 21 samples, but Batches has 22"), (22, {"shuffle": True}, "leave out shuffle, because Batches sets it")],
)
def test_a_loader_that_contradicts_batches_is_refused(count: int, options: dict[str, Any], words: str) -> None:
    with pytest.raises(ValueError, match=words):
        Batches(22, 6).loader(Numbers(count), **options)


def test_a_job_that_has_shrunk_drops_the_same_last_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    assert len(Batches(26, 12)) == 3
    monkeypatch.setenv("KEEPSTEP_FULL_WORLD_SIZE", "3")
    assert len(Batches(26, 12)) == len(Batches(26, 12, rank=0, world_size=3)) == 2


def test_more_ranks_skip_a_last_batch_that_is_too_small_for_them() -> None:
    alone, three = Batches(26, 12), Batches(26, 12, rank=0, world_size=3)
    three.load_state_dict(alone.state_dict() | {"sample": 24})
    assert three.remaining() == (1, range(2))
