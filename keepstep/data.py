"""Shuffled training data that resumes at the exact batch, for NumPy, torch and tf.data.

The order depends only on the seed and the epoch, not on the number of ranks: ``batch_size`` counts
the samples of all ranks together, and each rank takes its part of every batch. Each epoch uses
every sample once, but drops a last batch with fewer samples than ranks.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from keepstep.common.stopwatch import DATA_WAIT, STOPWATCH, timed
from keepstep.dataloading.position import (
    ACCELERATE_LOADERS,
    BATCHES,
    LOADER,
    STATED_DEPTH_ATTRIBUTE,
    LoaderPosition,
    prefetch,
)
from keepstep.protocol.rank_config import read_environment
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.tree import StateError, is_torch_tensor
from keepstep.system.accelerators.vendors import accelerator_type

if TYPE_CHECKING:
    from keepstep.frameworks.pytorch.loaders.batches_loader import BatchesLoader

__all__ = ["Batches", "prefetch", "set_prefetch_depth", "timed"]


def set_prefetch_depth(data: Any, depth: int) -> None:
    """State how many batches the training thread has fetched, but not used, at ``run.step``.

    ``data`` is the ``Batches`` or the loader that you then pass to ``run.restore``. Batches in
    ``prefetch`` or in a loader's workers do not count. Raises ValueError.
    """
    if not isinstance_by_name(data, BATCHES, LOADER, *ACCELERATE_LOADERS):
        raise ValueError(
            f"data is a {type(data).__name__}, but must be the Batches or the loader that you "
            "pass to run.restore"
        )
    if type(depth) is not int or depth < 0:
        raise ValueError(f"depth is {depth!r}, but must be a whole number of batches, 0 or more")
    vars(data)[STATED_DEPTH_ATTRIBUTE] = depth


class Batches:
    """Iterate over this rank's part of each batch, from the current position to the epoch's end.

    ``data`` is an array or tensor, a tuple of them with the same first dimension, or a number of
    samples. With a number, each batch is an int64 array of sample indices. ``rank`` and
    ``world_size`` default to the launcher's. Raises ValueError naming the argument.

    The position counts the batches that training has used, not those that wait in ``prefetch``.
    After ``dataset``, it counts calls of ``run.step``.

    The first of two ranks gets the first half of each batch:

    >>> import numpy as np
    >>> from keepstep.data import Batches
    >>> data = Batches(np.arange(12), batch_size=4, shuffle=False, rank=0, world_size=2)
    >>> next(iter(data)).tolist()
    [0, 1]

    The next loop continues from there. Pass ``data`` to ``run.restore``, and a restart does too.

    >>> [batch.tolist() for batch in data]
    [[4, 5], [8, 9]]
    >>> data.epoch
    1
    """

    def __init__(
        self,
        data: Any,
        batch_size: int,
        *,
        seed: int = 0,
        shuffle: bool = True,
        rank: int | None = None,
        world_size: int | None = None,
    ) -> None:
        config = read_environment()
        position = config.position
        self.rank = position.rank if rank is None else rank
        if world_size is None:
            self.world_size = position.world_size
            # A job that has shrunk drops the same last batch as with all its ranks.
            self._min_last_batch_size = max(position.world_size, config.full_world_size)
        else:
            self.world_size = world_size
            self._min_last_batch_size = world_size
        self.length = _count_samples(data)
        self.batch_size = batch_size
        self.seed = seed
        self.shuffle = shuffle
        self._data = data
        # The position of the next batch to hand out.
        self._epoch = 0
        self._batch = 0
        self.keepstep_position: LoaderPosition | None = None  # ``run.restore`` sets it
        self._batches_before_counting = 0  # over all epochs, until that began to count
        # With tf.data, ``run.step`` moves the position, and handing out a batch does not.
        self._advances_per_step = False
        self.is_endless = False  # the script reads it through ``forever``
        self._yields_global_batches = False  # if so, TensorFlow takes this rank's part
        self._cached_epoch_order: tuple[int, Any] | None = None
        if not 0 <= self.rank < self.world_size:
            raise ValueError(
                f"rank is {self.rank}, but must be between 0 and {self.world_size - 1} "
                "(world_size - 1)"
            )
        if not self.world_size <= batch_size <= self.length:
            raise ValueError(
                f"batch_size is {batch_size}, but must be between {self.world_size} (ranks) and "
                f"{self.length} (samples). It counts the samples of all ranks in one step"
            )

    @property
    def epoch(self) -> int:
        """The epoch of the next batch, counted from 0."""
        epoch, _ = self._position(LoaderPosition.passed)
        return epoch

    def _position(self, count: Callable[[LoaderPosition], int]) -> tuple[int, int]:
        """Return (epoch, batch in it) after the batches that ``count`` reads.

        Before ``run.restore``, or with tf.data, return this object's own position.
        """
        if self.keepstep_position is None or self._advances_per_step:
            return self._epoch, self._batch
        return divmod(self._batches_before_counting + count(self.keepstep_position), len(self))

    @property
    def ends_epoch(self) -> bool:
        """Whether the current batch is the last of its epoch."""
        if self._advances_per_step:
            return self._batch + 1 == len(self)
        return self._batch == 0  # the position has already moved on

    def peek(self) -> Any:
        """Return the next batch without moving on."""
        epoch, number = self._position(LoaderPosition.used)
        return _select_samples(self._data, self.samples(epoch, number))

    def __len__(self) -> int:
        """Batches per epoch."""
        full_batches, samples_left = divmod(self.length, self.batch_size)
        return full_batches + 1 if samples_left >= self._min_last_batch_size else full_batches

    def __iter__(self) -> Iterator[Any]:
        """Yield this rank's part of each batch that is left in the epoch."""
        epoch, numbers = self.remaining()
        # With sample indices or tf.data, the real loading happens elsewhere.
        loads_elsewhere = self._advances_per_step or isinstance(self._data, int)
        pick = _select_samples if loads_elsewhere else STOPWATCH.timed(DATA_WAIT, _select_samples)
        batches = (pick(self._data, self.samples(epoch, number)) for number in numbers)
        # With tf.data, ``run.step`` moves the position. Otherwise ``counted`` does, for each batch.
        yield from batches if self._advances_per_step else self.counted(batches)

    def counted(self, batches: Iterable[Any]) -> Iterator[Any]:
        """Yield ``batches``, the rest of the epoch, and move the position on with each."""
        if self.keepstep_position:
            self.keepstep_position.begin_fetch()
        for batch in batches:
            self._advance()
            # Check it for each batch: ``run.restore`` may set it while this generator waits.
            if self.keepstep_position:
                # Equal indices do not show that the samples were equal.
                is_indices = isinstance(self._data, int) and isinstance(batch, np.ndarray)
                self.keepstep_position.hand_out(None if is_indices else batch)
            else:
                self._batches_before_counting += 1
            yield batch
        if self.keepstep_position:
            self.keepstep_position.end_pass()

    def __getstate__(self) -> dict[str, Any]:
        batch_count = self._epoch * len(self) + self._batch
        return vars(self) | {"keepstep_position": None, "_batches_before_counting": batch_count}

    def forever(self) -> Iterator[Any]:
        """Yield batches without end, starting at the current position."""
        return self.repeat_epochs(self)

    def repeat_epochs(self, epoch: Iterable[Any]) -> Iterator[Any]:
        """Iterate over this object or its loader again and again."""
        # This flag tells KeepStep that the script's loop goes on when an epoch ends.
        self.is_endless = True
        try:
            while True:
                yield from epoch
        finally:
            self.is_endless = False

    def loader(self, dataset: Any, **options: Any) -> BatchesLoader:
        """Return a torch DataLoader that follows this object's order and position.

        Write ``for x, y in data.loader(dataset, num_workers=2):``.

        ``dataset`` must have as many samples as ``data``. ``options`` are passed to DataLoader.
        Batches that workers fetched ahead do not count as used. Raises ValueError naming the
        argument.
        """
        from keepstep.frameworks.pytorch.loaders.batches_loader import BatchesLoader

        return BatchesLoader(self, dataset, options)

    def dataset(self) -> Any:
        """Return a tf.data.Dataset for ``fit(data.dataset(), epochs=E, initial_epoch=data.epoch)``.

        Each iteration runs from the current position to the end of the epoch. With
        ``multi_worker_mirrored``, it has the batches of all ranks, because ``fit`` and
        ``experimental_distribute_dataset`` split them. Do not repeat, cache or shuffle it.
        """
        import tensorflow as tf

        from keepstep.frameworks.tensorflow.adapter import MULTI_WORKER

        config = read_environment()
        has_workers_outside_job = config.shm is None and "TF_CONFIG" in os.environ
        self._yields_global_batches = config.strategy == MULTI_WORKER or has_workers_outside_job
        self._advances_per_step = True
        # TensorFlow needs the shapes and types in advance, so take them from the first batch.
        sample = _select_samples(self._data, self.samples(epoch=0, number=0))

        def signature(array: Any) -> Any:
            return tf.TensorSpec((None, *array.shape[1:]), array.dtype)

        specs = tuple(map(signature, sample)) if isinstance(sample, tuple) else signature(sample)
        # A generator has no files that TensorFlow could divide among the workers, so tell it to
        # divide the data of each batch.
        options = tf.data.Options()
        options.experimental_distribute.auto_shard_policy = (
            tf.data.experimental.AutoShardPolicy.DATA
        )
        dataset = tf.data.Dataset.from_generator(lambda: iter(self), output_signature=specs)
        dataset = dataset.with_options(options)
        dataset.keepstep_batches = self  # for the Keras callback
        return dataset

    def step_finished(self) -> None:
        """Move on after a finished step. ``run.step`` calls it."""
        if self._advances_per_step:
            self._advance()

    def changed_since_step(self) -> bool:
        """Return False, because the ``LoaderPosition`` reports such changes."""
        return False

    def state_dict(self) -> dict[str, Any]:
        """Return the position in samples of all ranks, and the settings that define the order."""
        # Count only the batches that training has used. Those that wait in a prefetcher must come
        # again after a restart.
        epoch, batch = self._position(LoaderPosition.used)
        return {
            "epoch": epoch,
            "sample": batch * self.batch_size,
            "length": self.length,
            "seed": self.seed,
            "shuffle": self.shuffle,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Move to a saved position. Raises StateError if it belongs to other data."""
        for name in ("length", "seed", "shuffle"):
            if state[name] != getattr(self, name):
                raise StateError(
                    f"data: {name} is {getattr(self, name)} now, but was {state[name]}. "
                    "Use the same data and seed"
                )
        if state["sample"] % self.batch_size:
            raise StateError(
                f"data: cannot resume at sample {state['sample']}, "
                f"in the middle of a batch of {self.batch_size}. Use the same batch_size"
            )
        epoch = state["epoch"]
        batch = state["sample"] // self.batch_size
        # Fewer ranks may have stopped before a last batch that is too small now.
        if batch >= len(self):
            epoch += 1
            batch = 0
        self._epoch = epoch
        self._batch = batch
        # The position is this offset plus the count of used batches, which keeps running. So choose
        # the offset that makes their sum the loaded position.
        used = self.keepstep_position.used() if self.keepstep_position else 0
        self._batches_before_counting = epoch * len(self) + batch - used

    def remaining(self) -> tuple[int, range]:
        """Return (epoch, indices of the batches left in it)."""
        return self._epoch, range(self._batch, len(self))

    def _advance(self) -> None:
        self._batch += 1
        if self._batch == len(self):
            self._epoch += 1
            self._batch = 0

    def samples(self, epoch: int, number: int) -> Any:
        """Return the sample indices of this rank's part of a batch."""
        start = number * self.batch_size
        global_batch_size = min(self.batch_size, self.length - start)
        # With several TensorFlow workers, return the whole batch, because TensorFlow splits it.
        if self._yields_global_batches:
            return self._permutation(epoch)[start : start + global_batch_size]
        first = start + global_batch_size * self.rank // self.world_size
        end = start + global_batch_size * (self.rank + 1) // self.world_size
        return self._permutation(epoch)[first:end]

    def _permutation(self, epoch: int) -> Any:
        """Return the indices of all samples in the order of this epoch."""
        # Read the cache once: tf.data may still read the previous epoch in another thread.
        cached = self._cached_epoch_order
        if cached is not None:
            cached_epoch, cached_order = cached
            if cached_epoch == epoch:
                return cached_order
        if self.shuffle:
            order = np.random.default_rng([self.seed, epoch]).permutation(self.length)
        else:
            order = np.arange(self.length)
        self._cached_epoch_order = (epoch, order)
        return order


def _count_samples(data: Any) -> int:
    if isinstance(data, int):
        return data
    if not isinstance(data, tuple):
        return len(data)
    lengths = {len(array) for array in data}
    if len(lengths) != 1:
        raise ValueError(
            f"data: the arrays have different lengths, {sorted(lengths)}. "
            "All must have the same number of samples"
        )
    return lengths.pop()


def _select_samples(data: Any, samples: Any) -> Any:
    """Return the rows of ``data`` at the indices ``samples``; for a count, the indices."""
    if isinstance(data, int):
        return samples
    if isinstance(data, tuple):
        return tuple(_select_samples(array, samples) for array in data)
    if is_torch_tensor(data):
        import torch

        index = torch.from_numpy(samples)
        if not data.is_cpu and data.device.type == accelerator_type():
            # torch's own copy would wait for the device.
            index = index.pin_memory().to(data.device, non_blocking=True)
        return data[index]
    # Refuse these only here, because ``Batches.loader`` needs nothing but their length.
    if isinstance(data, Sequence | Mapping):
        raise ValueError(
            f"data: Batches cannot select samples from a {type(data).__name__}. "
            "Pass an array or a tuple of arrays, or pass the number of samples to get indices"
        )
    return data[samples]
