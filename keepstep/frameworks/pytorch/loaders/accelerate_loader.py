"""Makes a loader from ``accelerator.prepare`` a part for ``run.restore``.

It resumes like the loader of a trainer. A ``DataPosition`` counts the batches of the epoch in
``taken``, and skips them after a restart. A ``BatchTracker`` tells which batch training has
reached, because a prefetcher may have fetched further ones. A "native" state is one that accelerate
has saved without KeepStep. accelerate resumes from that by itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import TYPE_CHECKING, Any

from keepstep.dataloading.base import LoaderPosition, has_length
from keepstep.dataloading.batch_tracker import BatchTracker
from keepstep.dataloading.sources import DISPATCHER
from keepstep.frameworks.pytorch.loaders.replay import DataPosition
from keepstep.patches.data import PREPARED_LOADER
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.tree import StateError

if TYPE_CHECKING:
    from accelerate.data_loader import DataLoaderDispatcher, DataLoaderShard


class PreparedPosition(LoaderPosition):
    """Tracks the position of a loader from ``accelerator.prepare``.

    It becomes the loader's ``keepstep_position``, and takes over its ``__iter__``, ``state_dict``
    and ``load_state_dict``.
    """

    def __init__(
        self, loader: DataLoaderShard | DataLoaderDispatcher, position: DataPosition
    ) -> None:
        if not PREPARED_LOADER.fits(DataLoaderAdapter=loader):
            raise StateError(
                "restore: KeepStep cannot follow a loader of this version of accelerate. "
                "Use 1.6 or newer, and the newest KeepStep"
            )
        self._loader = loader
        self._original_iter = _patch_loader_class(type(loader))
        self._position = position
        self.tracker = BatchTracker(lambda _: None)  # ``BatchTrackerGroup`` sets its ``warn``
        # The state after each batch that a prefetcher may still hold.
        self._state_by_batch: dict[int, dict[str, Any]] = {}
        self._loaded_state: dict[str, Any] | None = None  # until the next pass has begun
        # The newest batch ends its epoch, and the loader has not counted that yet.
        self._is_last_batch = False
        self._has_native_state = False  # this pass continues from a state of accelerate's own
        vars(loader).update(
            keepstep_position=self, state_dict=self.state_dict, load_state_dict=self.load_state_dict
        )

    def __iter__(self) -> Iterator[Any]:
        """Return accelerate's own iterator over the loader, without our tracking."""
        return self._original_iter(self._loader)

    def batches(self) -> Iterator[Any]:
        """Yield one pass over the loader, from the restored position if there is one.

        It stands in for the loader's ``__iter__``, and remembers the states that snapshots may
        need.
        """
        tracker = self.tracker
        position = self._position
        # Remember the state before the first batch of this pass.
        self._state_by_batch[tracker.handed_out] = self._current_state()
        tracker.begin_fetch()
        # Unless this pass resumes, it begins a new epoch, even if the script left the last one
        # early.
        if not self._loaded_state:
            position.taken = 0
        # Iterating over ``self`` runs accelerate's own ``__iter__``. Its ``iteration`` is the
        # epoch.
        batches = (
            iter(self)
            if self._has_native_state
            else position.batches(self, [self._loader], self._loader.iteration)
        )
        with position.count_worker_starts():  # the first batch starts the workers
            first = iter(list(islice(batches, 1)))
        self._loaded_state = None
        for batch in chain(first, batches):
            self._is_last_batch = self._loader.end_of_dataloader
            # Keep a state for each batch that a prefetcher may still hold, and drop older ones.
            self._state_by_batch = {
                number: state
                for number, state in self._state_by_batch.items()
                if number >= tracker.oldest_needed
            }
            if tracker.may_lag:
                self._state_by_batch[tracker.handed_out + 1] = self._current_state()
            tracker.hand_out()
            yield batch
        position.taken = 0
        self._is_last_batch = False
        self._has_native_state = False
        tracker.end()

    def is_between_epochs(self) -> bool:
        """Return whether training has used none or all of the current epoch's batches."""
        lagging = self._lagging_state()
        # The loader is ahead of training, so judge by its state after training's last batch.
        if lagging:
            return lagging.get("taken") == 0
        is_inside_epoch = self._position.taken or self._has_native_state
        return self._is_last_batch or not is_inside_epoch

    def has_common_epoch_ends(self, world_size: int) -> bool:
        """Return whether epochs end at the same step on all ranks."""
        # A dispatcher reads on rank 0 and sends each batch to all ranks. accelerate splits a loader
        # with a length evenly by default.
        return (
            world_size == 1
            or isinstance_by_name(self._loader, DISPATCHER)
            or has_length(self._loader)
        )

    def _lagging_state(self) -> dict[str, Any] | None:
        """Return the state after training's last batch, or None if the loader is not ahead."""
        if self.tracker.is_threaded or self.tracker.used() < self.tracker.handed_out:
            return self._state_by_batch.get(self.tracker.used())
        return None

    def _current_state(self) -> dict[str, Any]:
        """Return the state after the newest batch that the loader has produced."""
        if self._has_native_state:
            return dict(type(self._loader).state_dict(self._loader))
        # No pass has begun since the restore, so the loaded state still holds.
        if self._loaded_state:
            return self._loaded_state
        state = self._position.state_dict(self._is_last_batch)
        # accelerate counts an epoch only when the loop asks for a batch after the last one.
        epoch = self._loader.iteration + 1 if self._is_last_batch else self._loader.iteration
        return state | {"epoch": epoch}

    def state_dict(self) -> dict[str, Any]:
        return dict(self._lagging_state() or self._current_state())

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a state from ``state_dict``, or a native one. The next pass resumes from it."""
        self._has_native_state = "taken" not in state  # accelerate has saved it, not we
        self._is_last_batch = False
        if self._has_native_state:
            self._loader.base_dataloader.load_state_dict(state)
        else:
            self._position.load_state_dict(state)
            self._loader.iteration = state["epoch"]
            self._loaded_state = state  # snapshots save this until the pass begins


def _patch_loader_class(loader_class: Any) -> Callable[[Any], Iterator[Any]]:
    """Send the passes of this class's loaders through their position, if they have one.

    Return the original ``__iter__``.
    """
    # If we have patched the class before, its ``__iter__`` carries the original.
    original_iter: Callable[[Any], Iterator[Any]] = getattr(
        loader_class.__iter__, "original", loader_class.__iter__
    )

    def followed(loader: Any) -> Any:
        position = vars(loader).get("keepstep_position")
        return original_iter(loader) if position is None else position.batches()

    vars(followed)["original"] = original_iter
    PREPARED_LOADER.replace(loader_class, __iter__=followed)
    return original_iter
