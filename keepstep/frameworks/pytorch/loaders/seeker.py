"""Starts a loader without sample indices at a given batch.

It seeks if the dataset has a position, and reads the rest of the way. Each worker sends the state
of its dataset along with each batch. Workers take turns, and a "round" has one batch of each. A new
iterator begins with the first worker, so we can return to the start of any round. Such a place is
an "anchor": the number of batches before it, and the state of each worker's dataset.

``LOADER`` is torchdata's StatefulDataLoader, and ``STREAM`` is a streaming dataset of Hugging Face
``datasets``.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from keepstep.common.stopwatch import PROGRESS
from keepstep.dataloading.position import ACCELERATE_LOADERS, LOADER, STREAM, holds_inexact_stream
from keepstep.dataloading.seek_checks import global_generator_states, has_drawn
from keepstep.dataloading.streams import ExactStream, can_seek, starts_over
from keepstep.patches.pytorch import SKIP_BATCHES
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.tree import CAPTURE_ERRORS, flatten_tree

# An anchor has the number of batches before it, and the state of each worker's dataset. A state is
# None if that worker has given no samples. Snapshots hold it, so it is a plain tuple.
SeekAnchor = tuple[int, list[Any]]
IteratorFactory = Callable[[Any], Iterator[Any]]  # a loader's ``__iter__``


def has_position(loader: DataLoader[Any]) -> bool:
    """Return whether we can seek in the loader, by loading a state into its iterable dataset."""
    dataset: Any = loader.dataset
    # A seek needs new workers that load the state when they start, and that take turns.
    if (
        loader.persistent_workers
        or not getattr(loader, "in_order", True)
        or not isinstance(dataset, IterableDataset)
    ):
        return False
    if isinstance_by_name(dataset, STREAM):
        # That depends on the stream's operations, such as shuffles.
        return can_seek(dataset)
    # Outside a StatefulDataLoader, a dataset's ``state_dict`` may mean something else.
    return (
        isinstance_by_name(loader, LOADER)
        and hasattr(dataset, "state_dict")
        # The state of a wrapped stream may lose the samples in its buffers.
        and not holds_inexact_stream(dataset)
    )


def find_persistent_dataset(loader: Any) -> Any:
    """Return a StatefulDataLoader's dataset if its state may carry over between epochs, or None."""
    if isinstance_by_name(loader, *ACCELERATE_LOADERS):
        loader = getattr(loader, "base_dataloader", loader)
    # With workers, only their copies of the dataset change.
    has_state_in_this_process = (
        isinstance_by_name(loader, LOADER)
        and not loader.num_workers
        and hasattr(loader.dataset, "state_dict")
    )
    if not has_state_in_this_process:
        return None
    # Leave out streams, also wrapped ones. Once a stream has loaded a state, it would begin each
    # later pass there.
    attributes = getattr(loader.dataset, "__dict__", {}).values()
    if any(isinstance_by_name(each, STREAM) for each in (loader.dataset, *attributes)):
        return None
    return loader.dataset


class LoaderSeeker:
    """Starts a loader at a given batch, with the anchors of one epoch."""

    def __init__(self, anchor: SeekAnchor | None = None) -> None:
        self._anchors = [anchor] if anchor else []

    def advance(self, count: int) -> SeekAnchor | None:
        """Return the last anchor with at most ``count`` batches before it. Drop earlier ones."""
        while len(self._anchors) > 1 and _count_batches_before(self._anchors[1]) <= count:
            del self._anchors[0]
        if self._anchors and _count_batches_before(self._anchors[0]) <= count:
            return self._anchors[0]
        return None

    def batches(
        self,
        loader: DataLoader[Any],
        original_iter: IteratorFactory,
        seeks: bool,
        skipped: int,
        kept: int,
    ) -> Iterator[Any]:
        """Return an epoch's first ``kept`` batches, leave out the next ``skipped``, and go on.

        The kept batches were used too, but accelerate needs them to fill up the epoch's last batch.
        ``seeks``: the dataset has a position. If an anchor fits too, one iterator reads the kept
        batches, and a second one starts at the anchor. Otherwise we read and drop all skipped
        batches.
        """
        worker_count = max(1, loader.num_workers)
        anchor = self.advance(skipped)
        if anchor:
            batches_before, worker_states = anchor
            # The second iterator may have to read the stream from its start. Without workers, a map
            # function that remembers samples would then see the kept ones twice.
            would_read_twice = kept and not loader.num_workers and starts_over(worker_states[0])
            if seeks and not would_read_twice and len(worker_states) == worker_count:
                # Undo this iterator's draw, so that both iterators get the same seed for their
                # workers.
                with torch.random.fork_rng(devices=[]):
                    kept_batches = list(islice(original_iter(loader), kept)) if kept else []
                from_anchor = self._start_at_anchor(loader, original_iter, anchor)
                left_to_skip = kept + skipped - batches_before
                return chain(kept_batches, _skip_batches(from_anchor, kept=0, skipped=left_to_skip))

        self._anchors = []
        if skipped:
            print(
                f"keepstep: The training data cannot seek, so this restart reads {skipped} "
                "batches again",
                file=sys.stderr,
                flush=True,
            )
        if seeks:  # record anchors for the next restart
            epoch_start: SeekAnchor = (0, [None] * worker_count)
            batches = self._start_at_anchor(loader, original_iter, epoch_start)
        else:
            batches = original_iter(loader)
        # ``advance`` drops the anchors that we pass while we skip.
        return _skip_batches(batches, kept, skipped, on_skip=self.advance)

    def _start_at_anchor(
        self, loader: DataLoader[Any], original_iter: IteratorFactory, anchor: SeekAnchor
    ) -> Iterator[Any]:
        """Start the loader with each worker's dataset at ``anchor``, and return its batches.

        The new iterator gets substitutes for three of the loader's fields. A stream gets an exact
        position, ``worker_init_fn`` loads each worker's state, and ``collate_fn`` adds that state
        to each batch. From those reports, we record further anchors.
        """
        batches_before, worker_states = anchor
        dataset: Any = loader.dataset
        if isinstance_by_name(dataset, STREAM):
            dataset = ExactStream(dataset)
        collate = _ReportingCollate(dataset, loader.collate_fn, loader.batch_size)
        start_worker = partial(collate.start_worker, deepcopy(worker_states))
        if not loader.num_workers:  # this process is the only worker
            start_worker(worker_init_fn=None, worker=0)
        with SKIP_BATCHES.swap(
            loader,
            dataset=dataset,
            collate_fn=collate,
            worker_init_fn=partial(start_worker, loader.worker_init_fn),
        ):
            return self._record_anchors(original_iter(loader), batches_before, list(worker_states))

    def _record_anchors(
        self,
        reported_batches: Iterator[tuple[Any, _WorkerStateReport]],
        batches_before: int,
        worker_states: list[Any],
    ) -> Iterator[Any]:
        """Yield the batches without their reports, and add an anchor at each round of workers."""
        previous_worker = -1
        are_states_known = True
        for count, (batch, report) in enumerate(reported_batches, batches_before):
            # Workers take turns in ascending order. Compare with the previous one, because a worker
            # that has run out of samples no longer reports.
            begins_round = report.worker <= previous_worker
            if are_states_known and begins_round:
                self._anchors.append((count, list(worker_states)))
            previous_worker = report.worker
            worker_states[report.worker] = report.state
            # We cannot bring this worker back to here. In an anchor, None would mean that it has
            # given no samples yet, so record no more anchors.
            if report.state is None:
                are_states_known = False
            yield batch


def _count_batches_before(anchor: SeekAnchor) -> int:
    batch_count, _ = anchor
    return batch_count


def _skip_batches(
    batches: Iterator[Any], kept: int, skipped: int, on_skip: Callable[[int], Any] | None = None
) -> Iterator[Any]:
    """Yield ``kept`` batches, drop the next ``skipped``, and yield the rest.

    For each dropped batch, ``on_skip`` gets the number of those that were dropped before it.
    """
    yield from islice(batches, kept)
    for count, _ in enumerate(islice(batches, skipped)):
        if on_skip:
            on_skip(count)
        # Show progress, so that a long skip does not look like a hang.
        PROGRESS.show()
    yield from batches


@dataclass
class _WorkerStateReport:
    worker: int
    state: Any  # None if it would not bring the worker back to this batch


class _ReportingCollate:
    """A ``collate_fn`` that sends the state of its worker's dataset along with each batch."""

    def __init__(self, dataset: Any, collate: Callable[[Any], Any], batch_size: int | None) -> None:
        self._dataset = dataset
        self._collate = collate
        self._batch_size = batch_size
        self._worker = 0
        self._initial_rng_states: dict[str, Any] | None = None  # of a worker process, at its start

    def start_worker(
        self, worker_states: list[Any], worker_init_fn: Callable[[int], None] | None, worker: int
    ) -> None:
        """Run the script's ``worker_init_fn``, and load this worker's state into the dataset."""
        if worker_init_fn:
            worker_init_fn(worker)
        self._worker = worker
        self._initial_rng_states = global_generator_states() if get_worker_info() else None
        if worker_states[worker] is not None:
            self._dataset.load_state_dict(worker_states[worker])

    def __call__(self, samples: Any) -> tuple[Any, _WorkerStateReport]:
        """Return the batch, and a report with the dataset's state after it.

        The state is None if loading it would not bring this worker back to here.
        """
        # A short batch is the last one, after which the dataset may have reset its position.
        has_ended = self._batch_size is not None and len(samples) < self._batch_size
        batch = self._collate(samples)
        # The dataset's state would not bring back the random generators of this worker.
        drew_random_numbers = self._initial_rng_states is not None and has_drawn(
            self._initial_rng_states, global_generator_states()
        )
        state = None if has_ended or drew_random_numbers else copy_dataset_state(self._dataset)
        return batch, _WorkerStateReport(self._worker, state)


def copy_dataset_state(dataset: Any) -> Any:
    """Return a copy of the dataset's state, or None if no snapshot could hold it."""
    try:
        state = dataset.state_dict()
        flatten_tree(state)  # raises for a type that a snapshot cannot hold
    except CAPTURE_ERRORS:  # the script may never call that method
        return None
    return deepcopy(state)
