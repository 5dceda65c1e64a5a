"""Lets a DataLoader yield a *group* in place of each batch: the batches of several ranks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from copy import copy
from itertools import chain
from typing import Any

from torch.utils.data import BatchSampler, DataLoader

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
