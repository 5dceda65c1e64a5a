"""The position in a loader from ``accelerator.prepare``.

It resumes like the loader of a trainer: a ``DataPosition`` skips the used batches of the epoch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import Any

from keepstep.dataloading.position import LoaderPosition
from keepstep.dataloading.sources import DISPATCHER, divert_method, has_length
from keepstep.frameworks.pytorch.loaders.replay import DataPosition
from keepstep.patches.data import PREPARED_LOADER
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.tree import StateError


class PreparedPosition(LoaderPosition):
    """The position in a loader from ``accelerator.prepare``.

    It takes over the loader's ``__iter__``, ``state_dict`` and ``load_state_dict``. A "native"
    state is one that accelerate has saved without KeepStep, and resumes from by itself.
    """

    def __init__(self, loader: Any, warn: Callable[[str], None], replay: DataPosition) -> None:
        if not PREPARED_LOADER.fits(DataLoaderAdapter=loader):
            raise StateError(
                "restore: KeepStep cannot follow a loader of this version of accelerate. "
                "Use 1.6 or newer, and the newest KeepStep"
            )
        super().__init__(loader, warn)
        self._replay = replay
        # The newest batch ends its epoch, and the loader has not counted that yet.
        self._is_last_batch = False
        self._has_native_state = False  # this pass continues from a state of accelerate's own
        divert_method(PREPARED_LOADER, loader, "__iter__", self._read_pass)
        vars(loader).update(state_dict=self._read_state, load_state_dict=self._load_state)

    def is_between_epochs(self) -> bool:
        lagging = self._find_lagging_state()
        if lagging:
            return bool(lagging.get("taken") == 0)
        is_inside_epoch = self._replay.taken or self._has_native_state
        return self._is_last_batch or not is_inside_epoch

    def has_common_epoch_ends(self, world_size: int) -> bool:
        loader = self._loader()
        # A dispatcher reads on rank 0 and sends each batch to all ranks. accelerate splits a loader
        # with a length evenly by default.
        return world_size == 1 or isinstance_by_name(loader, DISPATCHER) or has_length(loader)

    def _read_pass(self, original_iter: Callable[[Any], Any], loader: Any) -> Iterator[Any]:
        """Yield one pass over the loader, from the restored position if there is one."""
        self._remember_state(self.handed_out, self._read_current_state())
        self.begin_fetch()
        # Unless this pass resumes, it begins a new epoch, even if the script left the last one
        # early.
        if not self._replay.loaded_state:
            self._replay.taken = 0
        batches = _iterate_lazily(original_iter, loader)
        if not self._has_native_state:
            batches = self._replay.batches(batches, [loader], epoch=loader.iteration)
        with self._replay.count_worker_starts():  # the first batch starts the workers
            first = iter(list(islice(batches, 1)))
        for batch in chain(first, batches):
            self._is_last_batch = loader.end_of_dataloader
            if self.may_lag:
                self._remember_state(self.handed_out + 1, self._read_current_state())
            self.hand_out()
            yield batch
        self._replay.taken = 0
        self._is_last_batch = False
        self._has_native_state = False
        self.end_pass()

    def _read_current_state(self) -> dict[str, Any]:
        """Return the state after the newest batch that the loader has handed out."""
        loader = self._loader()
        if self._has_native_state:
            return dict(type(loader).state_dict(loader))
        # accelerate counts an epoch only when the loop asks for a batch after the last one.
        epoch = loader.iteration + 1 if self._is_last_batch else loader.iteration
        return self._replay.state_dict(self._is_last_batch) | {"epoch": epoch}

    def _read_state(self) -> dict[str, Any]:
        return dict(self._find_lagging_state() or self._read_current_state())

    def _load_state(self, state: dict[str, Any]) -> None:
        """Load a state of ours, or a native one. The next pass resumes from it."""
        self._has_native_state = "taken" not in state
        self._is_last_batch = False
        if self._has_native_state:
            self._loader().base_dataloader.load_state_dict(state)
        else:
            self._replay.load_state_dict(state)
            self._loader().iteration = state["epoch"]


def _iterate_lazily(original_iter: Callable[[Any], Any], loader: Any) -> Iterator[Any]:
    """Start the loader only at its first batch, when a replay has set the random generators."""
    yield from original_iter(loader)
