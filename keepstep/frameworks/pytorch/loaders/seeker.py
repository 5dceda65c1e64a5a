"""Starts a loader without sample indices at a given batch.

It seeks if the dataset has a position, and reads the rest of the way. The state of a worker's
dataset travels with each batch. Workers take turns, and a new iterator begins with the first
worker. So we can return to the start of any round: an anchor.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from typing import Any

import torch
from torch.utils.data import IterableDataset, get_worker_info

from keepstep.common.progress import PROGRESS
from keepstep.dataloading.random_draws import global_generator_states, has_drawn
from keepstep.dataloading.sources import LOADER, PREPARED, STREAM, holds_inexact_stream
from keepstep.dataloading.streams import ExactStream, can_seek, starts_over
from keepstep.patches.data import SKIP_BATCHES
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.pickle_guard import restrict_pickle
from keepstep.state.tree import CAPTURE_ERRORS, flatten_tree

# The number of batches before it, and the state of each worker's dataset; None if it has no
# samples.
SeekAnchor = tuple[int, list[Any]]
IteratorFactory = Callable[[Any], Iterator[Any]]  # a loader's ``__iter__``


def has_position(loader: Any) -> bool:
    dataset = loader.dataset
    if (
        loader.persistent_workers
        or not getattr(loader, "in_order", True)
        or not isinstance(dataset, IterableDataset)
    ):
        return False
    if isinstance_by_name(dataset, STREAM):
        return can_seek(dataset)
    # In another loader, these methods may mean something else.
    return (
        isinstance_by_name(loader, LOADER)
        and hasattr(dataset, "state_dict")
        and not holds_inexact_stream(dataset)
    )


def find_persistent_dataset(loader: Any) -> Any:
    """Return the dataset of a StatefulDataLoader if its state may carry over to the next epoch.

    Else return None.
    """
    loader = (
        getattr(loader, "base_dataloader", loader)
        if isinstance_by_name(loader, *PREPARED)
        else loader
    )
    has_state = (
        isinstance_by_name(loader, LOADER)
        and not loader.num_workers
        and hasattr(loader.dataset, "state_dict")
    )
    # A stream of ``datasets`` would begin each later pass at a loaded state.
    if has_state and not any(
        isinstance_by_name(each, STREAM)
        for each in (loader.dataset, *getattr(loader.dataset, "__dict__", {}).values())
    ):
        return loader.dataset
    return None


class LoaderSeeker:
    """Starts a loader at a given batch, with the anchors of one epoch."""

    def __init__(self, anchor: SeekAnchor | None = None, is_imported: bool = False) -> None:
        self._anchors = [anchor] if anchor else []
        self._is_imported = is_imported

    def advance(self, count: int) -> SeekAnchor | None:
        """Return the last anchor with at most ``count`` batches before it, and forget the earlier
        ones.
        """
        while len(self._anchors) > 1 and self._anchors[1][0] <= count:
            del self._anchors[0]
        return self._anchors[0] if self._anchors and self._anchors[0][0] <= count else None

    def batches(
        self, loader: Any, start: IteratorFactory, seeks: bool, skipped: int, kept: int
    ) -> Iterator[Any]:
        """Return the batches of an epoch, without the ``skipped`` ones that follow the first
        ``kept``.
        """
        anchor = self.advance(skipped)
        if anchor and kept and not loader.num_workers and starts_over(anchor[1][0]):
            anchor = None  # a function that remembers samples must not see the first ones twice
        if seeks and anchor and len(anchor[1]) == max(1, loader.num_workers):
            # A snapshot would make it our own, maybe before a worker has refused it.
            if self._is_imported:
                self._anchors = []
            # Both iterators draw the same seed for their workers.
            with torch.random.fork_rng(devices=[]):
                head = list(islice(start(loader), kept)) if kept else []
            return chain(
                head,
                _skip_batches(self._started(loader, start, anchor), 0, kept + skipped - anchor[0]),
            )
        self._anchors = []
        if skipped:
            print(
                f"keepstep: The training data cannot seek, so this restart reads {skipped} "
                "batches again",
                flush=True,
            )
        batches = (
            self._started(loader, start, (0, [None] * max(1, loader.num_workers)))
            if seeks
            else start(loader)
        )
        return _skip_batches(batches, kept, skipped, self.advance)

    def _started(self, loader: Any, start: IteratorFactory, anchor: SeekAnchor) -> Iterator[Any]:
        dataset = (
            ExactStream(loader.dataset)
            if isinstance_by_name(loader.dataset, STREAM)
            else loader.dataset
        )
        collate = _ReportingCollate(
            dataset, loader.collate_fn, loader.batch_size, self._is_imported
        )
        begin = partial(collate.begin, deepcopy(anchor[1]))
        if not loader.num_workers:
            begin(None, 0)
        with SKIP_BATCHES.swap(
            loader,
            dataset=dataset,
            collate_fn=collate,
            worker_init_fn=partial(begin, loader.worker_init_fn),
        ):
            return self._anchored(start(loader), anchor[0], list(anchor[1]))

    def _anchored(self, reported: Iterator[Any], first: int, states: list[Any]) -> Iterator[Any]:
        previous = -1
        is_known = True
        for count, (batch, report) in enumerate(reported, first):
            if is_known and report.worker <= previous:
                self._anchors.append((count, list(states)))
            previous = report.worker
            states[report.worker] = report.state
            is_known &= report.state is not None
            yield batch


def _skip_batches(
    batches: Iterator[Any], kept: int, skipped: int, passed: Callable[[int], Any] = int
) -> Iterator[Any]:
    yield from islice(batches, kept)
    for count, _ in enumerate(islice(batches, skipped)):
        passed(count)
        PROGRESS.show()
    yield from batches


@dataclass
class _WorkerStateReport:
    worker: int
    state: Any  # None if it would not bring the worker back to this batch


class _ReportingCollate:
    """A ``collate_fn`` that adds a report to each batch."""

    def __init__(
        self, dataset: Any, collate: Callable[[Any], Any], batch_size: int | None, is_imported: bool
    ) -> None:
        self._dataset = dataset
        self._collate = collate
        self._batch_size = batch_size
        self._worker = 0
        self._is_imported = is_imported
        self._generators: dict[str, Any] | None = None  # of a worker process, at its start

    def begin(
        self, states: list[Any], initialize: Callable[[int], None] | None, worker: int
    ) -> None:
        if initialize:
            initialize(worker)
        self._worker, self._generators = (
            worker,
            global_generator_states() if get_worker_info() else None,
        )
        if states[worker] is not None:
            with restrict_pickle(self._is_imported):
                self._dataset.load_state_dict(states[worker])

    def __call__(self, samples: Any) -> tuple[Any, _WorkerStateReport]:
        # The dataset may have reset its position.
        has_ended = self._batch_size is not None and len(samples) < self._batch_size
        batch = self._collate(samples)
        drew = self._generators is not None and has_drawn(
            self._generators, global_generator_states()
        )
        return batch, _WorkerStateReport(
            self._worker, None if has_ended or drew else copy_dataset_state(self._dataset)
        )


def copy_dataset_state(dataset: Any) -> Any:
    """Return a copy of the dataset's state, or None if no snapshot could hold it."""
    try:
        state = dataset.state_dict()
        flatten_tree(state)
    except CAPTURE_ERRORS:  # the script may never call that method
        return None
    return deepcopy(state)
