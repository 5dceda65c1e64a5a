"""A torch DataLoader for ``Batches``: worker processes and prefetching, with a position that counts
only batches that training received.

- The position moves when a batch reaches the training loop, not when a worker fetches it.
- It draws nothing from torch's global generator, so a restart in the middle of an epoch does not
  affect it.
- Random numbers that a worker draws for a sample depend only on the seed, the epoch and the
  sample's index.

For a job that has shrunk, any DataLoader can also yield the batches of several ranks as a *group*.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import copy
from itertools import chain
from typing import Any, Protocol

import numpy as np
import torch
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, get_worker_info

# Takes a batch sampler that it may change, and a rank. Returns the batch sampler of that rank.
ShardMaker = Callable[[BatchSampler, int], BatchSampler]


def group_batches(
    loader: DataLoader[Any], batch_sampler: BatchSampler, make_shard: ShardMaker, ranks: range
) -> DataLoader[Any]:
    """Return a copy of ``loader`` that yields lists, with one batch for each of ``ranks``."""
    grouped = copy(loader)
    # A DataLoader forbids assignments to its samplers.
    vars(grouped).update(
        batch_sampler=_GroupSampler(batch_sampler, make_shard, ranks),
        collate_fn=_GroupCollator(loader.collate_fn, len(ranks)),
    )
    return grouped


class _GroupSampler:
    """Yields the indices of one batch of each rank as one list. The batches have equal sizes."""

    def __init__(self, batch_sampler: BatchSampler, make_shard: ShardMaker, ranks: range) -> None:
        # Lightning and accelerate read these three, as to set the sampler's epoch.
        self.batch_sampler = batch_sampler
        self.sampler = batch_sampler.sampler
        self.batch_size = batch_sampler.batch_size
        self._make_shard = make_shard
        self._ranks = ranks

    def __len__(self) -> int:
        return len(self._create_shard(self._ranks[0]))

    def __iter__(self) -> Iterator[list[int]]:
        for batches in zip(*map(self._create_shard, self._ranks), strict=True):
            yield list(chain.from_iterable(batches))

    def _create_shard(self, rank: int) -> BatchSampler:
        # Each rank needs its own sampler, because a pass over one may advance its epoch.
        own = BatchSampler(copy(self.sampler), self.batch_size, self.batch_sampler.drop_last)
        return self._make_shard(own, rank)


class _GroupCollator:
    """Collates each rank's samples apart, so that padding and mixing stay within its batch."""

    def __init__(self, collate_fn: Callable[[Any], Any], count: int) -> None:
        self.collate_fn = collate_fn  # under this name, a snapshot finds its random generators
        self._count = count

    def __call__(self, samples: Sequence[Any]) -> list[Any]:
        size = len(samples) // self._count
        return [self.collate_fn(samples[i * size : (i + 1) * size]) for i in range(self._count)]


class BatchSource(Protocol):
    """The part of Batches that the loader uses."""

    seed: int
    length: int

    def __len__(self) -> int: ...
    def remaining(self) -> tuple[int, range]: ...
    def samples(self, epoch: int, number: int) -> Any: ...
    def repeat_epochs(self, epoch: Iterable[Any]) -> Iterator[Any]: ...
    def counted(self, batches: Iterable[Any]) -> Iterator[Any]: ...


class BatchesLoader:
    """Iterate over the rest of the current epoch. ``options`` are passed to DataLoader."""

    def __init__(self, position: BatchSource, dataset: Any, options: dict[str, Any]) -> None:
        reserved_options = sorted(
            options.keys()
            & {"batch_size", "shuffle", "sampler", "batch_sampler", "drop_last", "generator"}
        )
        if reserved_options:
            raise ValueError(
                f"data.loader: leave out {reserved_options[0]}, because Batches sets it"
            )
        if isinstance(dataset, IterableDataset) or not hasattr(dataset, "__getitem__"):
            raise ValueError(
                "data.loader: the dataset needs __getitem__ and __len__. "
                "Use torchdata's StatefulDataLoader for an iterable dataset"
            )
        if len(dataset) != position.length:
            raise ValueError(
                f"data.loader: the dataset has {len(dataset)} samples, "
                f"but Batches has {position.length}"
            )
        self.dataset = dataset  # as in a DataLoader
        self.keepstep_batches = position  # for ``run.enumerate``
        self._position = position
        self._loader: DataLoader[Any] = DataLoader(
            _SeededDataset(dataset, position.seed),  # type: ignore[arg-type]  # has __getitems__
            batch_sampler=_BatchSampler(position),
            # With its own generator, the loader draws nothing from the global one.
            generator=torch.Generator().manual_seed(0),
            **options,
        )

    def __len__(self) -> int:
        """Batches per epoch."""
        return len(self._position)

    def __iter__(self) -> Iterator[Any]:
        return self._position.counted(self._loader)

    def forever(self) -> Iterator[Any]:
        """Yield batches without end, starting at the current position."""
        return self._position.repeat_epochs(self)


class _BatchSampler:
    """Yields (epoch, sample index) pairs in batches, from the position at the start of each
    iteration.
    """

    def __init__(self, position: BatchSource) -> None:
        self._position = position

    def __iter__(self) -> Iterator[list[tuple[int, int]]]:
        epoch, batch_numbers = self._position.remaining()
        return (
            [(epoch, int(sample)) for sample in self._position.samples(epoch, number)]
            for number in batch_numbers
        )


class _SeededDataset:
    """Seeds each sample that a worker loads, or each batch if the dataset has ``__getitems__``."""

    def __init__(self, dataset: Any, seed: int) -> None:
        self.dataset = dataset
        self.seed = seed

    def __getitems__(self, epochs_and_indices: list[tuple[int, int]]) -> list[Any]:
        if hasattr(self.dataset, "__getitems__"):
            self._seed(*epochs_and_indices[0])
            return list(self.dataset.__getitems__([index for _, index in epochs_and_indices]))
        samples = []
        for epoch, index in epochs_and_indices:
            self._seed(epoch, index)
            samples.append(self.dataset[index])
        return samples

    def _seed(self, epoch: int, index: int) -> None:
        """Seed the global generators of Python, NumPy and torch for one sample."""
        if get_worker_info() is None:  # snapshots hold the generators of the training process
            return
        words = np.random.SeedSequence([self.seed, epoch, index]).generate_state(2)
        first_word, second_word = map(int, words)
        seed_64_bits = first_word << 32 | second_word
        random.seed(seed_64_bits)
        np.random.seed(first_word)  # it takes only 32 bits
        # torch.manual_seed would also queue a CUDA call each time.
        torch.default_generator.manual_seed(seed_64_bits)
