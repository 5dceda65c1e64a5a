"""A DataLoader with hidden random state gives the same batches after a restart, or causes a warning."""

import random
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from copy import deepcopy
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from keepstep.frameworks.pytorch.loaders.replay import DataPosition, suppress_loaders

pytestmark = pytest.mark.slow
ROWS = [[5 + row] * 16 for row in range(6)]
PERSISTENT = {"num_workers": 1, "persistent_workers": True}


class EagerSampler:
    def __iter__(self) -> Iterator[list[int]]:
        return iter(torch.randperm(len(ROWS)).view(-1, 1).tolist())


class Stream(IterableDataset):
    def __iter__(self) -> Iterator[torch.Tensor]:
        return iter(torch.rand(6))


class LazyCollator:
    def __call__(self, rows: Any) -> torch.Tensor:
        return torch.tensor(vars(self).setdefault("rng", random.Random(1)).random())


class Augmented:
    def __len__(self) -> int:
        return 11

    def __getitem__(self, index: int) -> torch.Tensor:
        return torch.tensor([index, random.random(), np.random.rand(), torch.rand(()).item()])


def augmenting_loader() -> DataLoader[Any]:
    return DataLoader(Augmented(), shuffle=True, num_workers=2)  # type: ignore[arg-type]


def persistent_augmenting_loader() -> DataLoader[Any]:
    return DataLoader(Augmented(), shuffle=True, num_workers=2, persistent_workers=True)  # type: ignore[arg-type]


def eager_sampler_loader() -> DataLoader[Any]:
    return DataLoader(ROWS, batch_sampler=EagerSampler(), num_workers=1)


def masking_loader(**options: Any) -> DataLoader[Any]:
    from transformers import BertTokenizer, DataCollatorForLanguageModeling
    from transformers.trainer_utils import RemoveColumnsCollator

    collator = DataCollatorForLanguageModeling(BertTokenizer(), seed=3)
    return DataLoader(ROWS, collate_fn=RemoveColumnsCollator(collator, []), **options)  # as the Trainer wraps it


def print_warning(key: str, text: str) -> None:
    print(f"keepstep: {text}", file=sys.stderr)


def read_epochs(loader: DataLoader[Any], saved: Any = None) -> dict[tuple[int, int], tuple[str, Any]]:
    """Read to the end of the third epoch. Return each batch and the state after it, by epoch and number."""
    torch.manual_seed(1)
    position, first, found = DataPosition(print_warning, None, nullcontext), 0, {}
    if saved:
        first, state, generator = saved
        position.load_state_dict(state)
        torch.set_rng_state(generator)
    with position.count_worker_starts():
        for epoch in range(first, 3):
            for batch in position.batches(loader, [loader], epoch):
                found[epoch, position.taken] = repr(batch), (epoch, deepcopy(position.state_dict()), torch.get_rng_state())
            position.taken = 0
    return found


@pytest.mark.exhaustive
@pytest.mark.parametrize("make", [eager_sampler_loader, augmenting_loader, persistent_augmenting_loader])
def test_an_undisturbed_loader_gives_the_batches_of_a_bare_one(make: Callable[[], Any]) -> None:
    torch.manual_seed(1)
    loader = make()
    bare = [repr(batch) for _ in range(3) for batch in loader]
    assert [batch for batch, _ in read_epochs(make()).values()] == bare


@pytest.mark.exhaustive
@pytest.mark.parametrize("make", [augmenting_loader, persistent_augmenting_loader])
@pytest.mark.parametrize("kill", [(0, 1), (0, 8), (1, 11)])
def test_workers_draw_the_same_numbers_after_two_restarts(make: Callable[[], Any], kill: tuple[int, int]) -> None:
    straight = read_epochs(make())
    (_, second_kill), *_ = read_epochs(make(), straight[kill][1]).values()
    resumed = read_epochs(make(), second_kill)
    assert [batch for batch, _ in resumed.values()] == [batch for place, (batch, _) in straight.items() if place > kill][1:]


@pytest.mark.exhaustive
@pytest.mark.parametrize("make", [eager_sampler_loader, masking_loader])
@pytest.mark.parametrize("kill", [(0, 5), (1, 2)])
def test_a_random_sampler_or_collator_gives_the_same_batches_after_a_restart(
    make: Callable[[], Any], kill: tuple[int, int], capsys: pytest.CaptureFixture[str]
) -> None:
    straight = read_epochs(make())
    resumed = read_epochs(make(), straight[kill][1])
    assert [batch for batch, _ in resumed.values()] == [batch for place, (batch, _) in straight.items() if place > kill]
    assert "keepstep:" not in capsys.readouterr().err


@pytest.mark.parametrize(
    "make",
    [
        lambda: DataLoader(Stream(), **PERSISTENT),
        lambda: DataLoader(ROWS, collate_fn=LazyCollator()),
        lambda: masking_loader(num_workers=1, multiprocessing_context="fork"),  # PyTorch cannot send a generator to other workers
    ],
    ids=["persistent workers of a stream", "a generator from the first batch", "a worker's copy of a generator"],
)
def test_a_restart_that_loses_random_state_names_the_batch(make: Callable[[], Any], capsys: pytest.CaptureFixture[str]) -> None:
    read_epochs(make(), read_epochs(make())[1, 5][1])
    assert "Batch 5 of epoch 1 differs" in capsys.readouterr().err


@pytest.mark.exhaustive
def test_a_position_that_is_saved_again_before_its_first_batch_still_resumes(capsys: pytest.CaptureFixture[str]) -> None:
    straight, position = read_epochs(eager_sampler_loader()), DataPosition(print_warning, None, nullcontext)
    _, (epoch, state, generator) = straight[0, 5]
    position.load_state_dict(state)
    resumed = read_epochs(eager_sampler_loader(), (epoch, position.state_dict(), generator))
    assert resumed[0, 6][0] == straight[0, 6][0]
    assert capsys.readouterr().err == ""


def test_the_loaders_of_other_threads_work_as_they_do_alone() -> None:
    def read() -> list[float]:
        torch.manual_seed(0)
        return [len(list(DataLoader(ROWS, **PERSISTENT))), torch.rand(()).item()]

    alone, position = read(), DataPosition(print_warning, None, nullcontext)
    position.load_state_dict(position.state_dict() | {"worker_starts": {"other": 1}})
    with suppress_loaders(), position.count_worker_starts(), ThreadPoolExecutor(1) as pool:
        assert pool.submit(read).result() == alone


@pytest.mark.parametrize(("is_old_state", "words"), [(False, "600 samples instead of 480"), (True, "Set the random seed")])
def test_a_batch_that_differs_is_blamed_on_the_datasets_length(is_old_state: bool, words: str) -> None:
    warnings: list[str] = []
    before, after = (DataPosition(lambda _, text: warnings.append(text), None, nullcontext) for _ in range(2))
    small, grown = (DataLoader(range(count), batch_size=8, shuffle=True) for count in (480, 600))
    list(zip(range(5), before.batches(small, [small], 0), strict=False))
    state = before.state_dict()
    if is_old_state:
        del state["samples"]
    after.load_state_dict(state)
    next(after.batches(grown, [grown], 0))
    assert [words in text for text in warnings] == [True]
