"""Lets a DataLoader's worker processes draw the same random numbers after a restart.

Each batch brings the state of its worker's global generators back with it. After a restart, each
worker's first batch takes the saved state there. Until a restart, this only reads, so the numbers
are those of a run without KeepStep.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import DataLoader

from keepstep.patches.pytorch import WORKER_SEEDS
from keepstep.state.parts import get_random_state, set_random_state

RandomState = dict[str, Any]  # of Python's, NumPy's and torch's global generators
_receivers: weakref.WeakValueDictionary[int, WorkerStates] = weakref.WeakValueDictionary()
_batch_number = 0  # in a worker: the batch that it is loading


class WorkerStates:
    """The random states of one loader's workers.

    Batches count from 0 in each epoch, and batch n goes to worker n % num_workers.
    """

    def __init__(self) -> None:
        self._num_workers = 1
        # By worker: its state before the first batch that a restart would load.
        self._settled: dict[int, RandomState] = {}
        self._unsent: dict[int, RandomState] = {}  # restored, and not yet in their workers
        self._after_batch: dict[int, RandomState] = {}  # by the number of a later batch
        _receivers[id(self)] = self

    def restore(self, states: Mapping[int, RandomState]) -> None:
        """Take a result of ``settle`` or ``read_newest``, for the next pass."""
        self._settled = dict(states)
        self._unsent = dict(states)
        self._after_batch.clear()

    def begin_pass(self, loader: DataLoader[Any], is_new_epoch: bool) -> None:
        """Prepare for a pass over the loader. Only persistent workers outlive an epoch."""
        if is_new_epoch:
            had_workers = bool(self._unsent) or loader._iterator is not None
            has_same_workers = loader.persistent_workers and had_workers
            self._settled = self.read_newest() if has_same_workers else {}
            self._unsent = self._unsent if has_same_workers else {}
            self._after_batch.clear()
        self._num_workers = loader.num_workers

    def round_down(self, batches: int) -> int:
        """Return how many of these batches a restart can skip, so that each keeps its worker."""
        return max(0, batches - batches % self._num_workers)

    def settle(self, batches: int) -> dict[int, RandomState]:
        """Return each worker's state after ``round_down(batches)``, and forget the earlier ones."""
        # Copy it, because the thread that pins memory adds to it.
        for number in sorted(self._after_batch.copy()):
            if number < self.round_down(batches):
                self._settled[number % self._num_workers] = self._after_batch.pop(number)
        return dict(self._settled)

    def read_newest(self) -> dict[int, RandomState]:
        """Return each worker's state after the last batch that it has delivered."""
        received = sorted(self._after_batch.copy().items())
        return self._settled | {number % self._num_workers: state for number, state in received}

    def label_indices(self, batches: Iterator[Any], skipped: int) -> Iterator[_Pickled]:
        """Yield each batch's indices with its number, and with its worker's restored state."""
        for number, indices in enumerate(batches, skipped):
            state = self._unsent.pop(number % self._num_workers, None)
            yield _Pickled(_begin_batch, indices, number, state)

    def wrap_collator(self, collate: Callable[[Any], Any]) -> Callable[[Any], _Pickled]:
        """Return a ``collate_fn`` that sends the worker's state here with each batch."""
        return _ReportingCollator(collate, id(self))


class _Pickled:
    """Becomes ``function(*arguments)`` in the process that unpickles it.

    So a message travels between a loader and its worker, and neither sees it.
    """

    def __init__(self, function: Callable[..., Any], *arguments: Any) -> None:
        self._call = function, arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call


class _ReportingCollator:
    def __init__(self, collate: Callable[[Any], Any], receiver: int) -> None:
        self._collate = collate
        self._receiver = receiver

    def __call__(self, samples: Any) -> _Pickled:
        batch = self._collate(samples)
        # A tensor would travel through a shared memory file of its own, which is slow.
        state = get_random_state() | {"torch": torch.get_rng_state().numpy()}
        return _Pickled(_receive_batch, batch, self._receiver, _batch_number, state)


def _begin_batch(indices: Any, number: int, state: RandomState | None) -> Any:
    global _batch_number
    _batch_number = number
    if state:
        set_random_state(state)
        torch.set_rng_state(torch.tensor(state["torch"]))
    return indices


def _receive_batch(batch: Any, receiver: int, number: int, state: RandomState) -> Any:
    if receiver in _receivers:
        _receivers[receiver]._after_batch[number] = state
    return batch


class WorkerStarts:
    """Counts how often loaders have started persistent workers, by the kind of loader.

    Each start draws a seed from a generator that training uses too. A restart has to start those
    workers again, and that second draw must not move the generator.
    """

    def __init__(self) -> None:
        self._in_this_process = Counter[str]()
        self._restored = Counter[str]()

    def state_dict(self) -> dict[str, int]:
        return dict(self._restored | self._in_this_process)

    def load_state_dict(self, counts: Mapping[str, int]) -> None:
        self._restored = Counter(counts)

    def start(self, kind: str, get_iterator: Callable[[Any], Any], loader: DataLoader[Any]) -> Any:
        """Return ``get_iterator(loader)``, which starts the loader's persistent workers."""
        self._in_this_process[kind] += 1
        if self._in_this_process[kind] > self._restored[kind]:
            return get_iterator(loader)
        seed = (loader.generator or torch.default_generator).initial_seed()
        with WORKER_SEEDS.swap(loader, generator=torch.Generator().manual_seed(seed)):
            return get_iterator(loader)
