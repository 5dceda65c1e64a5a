"""The position in torchdata's StatefulDataLoader.

Such a loader only notes a loaded state, in ``next_iter_state``, and applies it when it creates its
iterator. Its ``state_dict`` creates that iterator too, and then sets
``_initial_iter_for_state_dict``, so that the next loop reuses it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from numbers import Integral
from typing import TYPE_CHECKING, Any, NamedTuple

from keepstep.dataloading.position import STREAM, LoaderPosition, divert_method, has_length
from keepstep.patches.pytorch import STATEFUL_LOADER, STREAM_POSITION
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.elastic import copy_tree

if TYPE_CHECKING:
    import torch
    from torch.utils.data import DataLoader

UNKNOWN_VERSION_WARNING = (
    "KeepStep cannot follow {name} with this version of torchdata or datasets, "
    "and saves only its own state_dict. A restart may skip or repeat buffered samples. "
    "Upgrade both libraries and KeepStep"
)
_EPOCHS_KEY = "keepstep_epochs"


class _StateAfterBatch(NamedTuple):
    state: Any  # the loader's ``state_dict``
    batches_in_epoch: int  # so far; ``handed_out`` and ``used`` count across epochs
    generator: torch.Tensor | None  # the state of its ``generator``


class StatefulPosition(LoaderPosition):
    """Makes the loader's ``state_dict`` return the position of training."""

    def __init__(self, loader: Any, warn: Callable[[str], None]) -> None:
        super().__init__(loader, warn)
        self.generator = loader.generator
        self._restored_generator: torch.Tensor | None = None  # until the loader has an iterator
        # The state after a thread has ended the newest pass, by the number of its last batch.
        self._state_after_pass: dict[int, _StateAfterBatch] = {}
        if loader._initial_iter_for_state_dict and isinstance_by_name(loader.dataset, STREAM):
            # An early ``state_dict`` has created an iterator without our ``ExactStream``. Loading
            # that state again drops the iterator, and keeps the position.
            loader.load_state_dict(loader.state_dict())
        if loader._iterator is not None:
            self._follow_iterator(loader._iterator)
        STATEFUL_LOADER.replace(
            loader, state_dict=self._read_state, _get_iterator=self._create_iterator
        )

    def is_between_epochs(self) -> bool:
        loader = self._loader()
        if loader.next_iter_state is not None:  # it has not applied its restored position yet
            return False
        at_last_used = self._find_state_at_last_used()
        if at_last_used is None:  # the loader has not read ahead of training
            used_in_epoch = getattr(loader._iterator, "_num_yielded", 0)
        else:
            used_in_epoch = at_last_used.batches_in_epoch
        return used_in_epoch in (0, len(loader))

    def is_pass_open(self) -> bool:
        # After its last batch, a pass stays open until the loop has asked for another.
        has_ended = self.handed_out == self._last_pass_end and not self.may_lag
        return not (self.only_whole_passes or has_ended)

    def has_common_epoch_ends(self, world_size: int) -> bool:
        loader = self._loader()
        is_split_evenly = isinstance_by_name(loader.sampler, "torch.utils.data.DistributedSampler")
        return has_length(loader) and (world_size == 1 or is_split_evenly)

    def count_resumed_batches(self) -> int:
        loader = self._loader()
        resumes = loader._initial_iter_for_state_dict and not loader._iterator._finished
        return loader._iterator._num_yielded if resumes else 0

    def read_generator(self) -> torch.Tensor | None:
        """Return the state of the loader's ``generator`` at the position of training."""
        at_last_used = self._find_state_at_last_used()
        # After the newest pass, another loader may have drawn from the same generator.
        if at_last_used is None or at_last_used is self._state_after_pass.get(self.handed_out):
            return self._read_current_generator()
        return at_last_used.generator

    def restore_generator(self, state: torch.Tensor | None) -> None:
        """Restore the loader's ``generator``.

        torchdata restores it without the seed that each epoch draws, so later epochs would get
        another order.
        """
        self._restored_generator = state
        if self._loader()._iterator is not None:  # otherwise, creating it will draw
            self._apply_restored_generator()

    def _apply_restored_generator(self) -> None:
        if self._restored_generator is not None and self.generator is not None:
            self.generator.set_state(self._restored_generator)
        self._restored_generator = None

    def _read_current_generator(self) -> torch.Tensor | None:
        return None if self.generator is None else self.generator.get_state()

    def _find_state_at_last_used(self) -> _StateAfterBatch | None:
        at_last_used: _StateAfterBatch | None = super()._find_state_at_last_used()
        # Validation data must know that its pass has ended, or a restart would find it empty.
        if self.only_whole_passes:
            return self._state_after_pass.get(self.used(), at_last_used)
        return at_last_used

    def _read_state(self) -> Any:
        at_last_used = self._find_state_at_last_used()
        if at_last_used is not None:
            return at_last_used.state
        loader = self._loader()
        return type(loader).state_dict(loader) | _read_epochs(loader)

    def _copy_state(self, iterator: Any) -> _StateAfterBatch:
        state = copy_tree(iterator.state_dict()) | _read_epochs(self._loader())
        return _StateAfterBatch(state, iterator._num_yielded, self._read_current_generator())

    def _create_iterator(self) -> Any:
        from keepstep.dataloading.streams import ExactStream

        loader = self._loader()
        dataset = loader.dataset
        if isinstance_by_name(dataset, STREAM):
            dataset = ExactStream(dataset, self.warn)
        with STATEFUL_LOADER.swap(loader, dataset=dataset):
            iterator = type(loader)._get_iterator(loader)
        self._follow_iterator(iterator)
        self._apply_restored_generator()
        return iterator

    def _follow_iterator(self, iterator: Any) -> None:
        if STATEFUL_LOADER.fits(iterator=iterator):
            divert_method(STATEFUL_LOADER, iterator, "__next__", self._fetch)
        else:
            self.warn(UNKNOWN_VERSION_WARNING)

    def _fetch(self, original_next: Callable[[Any], Any], iterator: Any) -> Any:
        # The loader's state is that of its newest iterator, and an iterator may outlive its loader.
        if iterator is not getattr(self._loader(), "_iterator", None):
            return original_next(iterator)
        if not self.handed_out:
            self._remember_state(0, self._copy_state(iterator))
        self.begin_fetch()
        try:
            batch = original_next(iterator)
        except StopIteration:
            if self.is_threaded and self.only_whole_passes:
                self._state_after_pass = {self.handed_out: self._copy_state(iterator)}
            self.end_pass()
            raise
        if self.may_lag:
            self._remember_state(self.handed_out + 1, self._copy_state(iterator))
        self.hand_out(batch)
        return batch


def follow_stateful_loader(loader: Any, warn: Callable[[str], None]) -> StatefulPosition | None:
    """Give the loader a position. Warn and return None if our patches don't fit its version."""
    dataset = loader.dataset
    fits_dataset = not isinstance_by_name(dataset, STREAM) or STREAM_POSITION.fits(
        IterableDataset=dataset
    )
    if fits_dataset and STATEFUL_LOADER.fits(StatefulDataLoader=loader):
        return StatefulPosition(loader, warn)
    warn(UNKNOWN_VERSION_WARNING)
    return None


def begin_restored_epoch(loader: Any, state: Mapping[str, Any]) -> None:
    """Create the iterator of a StatefulDataLoader that has loaded ``state``.

    Call it before restoring the global generators, because a new iterator draws from them.
    """
    # The script calls set_epoch too late for this iterator.
    for name, epoch in state.get(_EPOCHS_KEY, {}).items():
        if name in (holders := _find_epoch_holders(loader)):
            holders[name].set_epoch(epoch)
    loader.state_dict()  # creates the iterator


def _find_epoch_holders(loader: DataLoader[Any]) -> dict[str, Any]:
    """Return the loader's samplers and dataset, by name, if they have ``set_epoch``."""
    batch_sampler = loader.batch_sampler
    holders = {
        "sampler": (
            loader.sampler
            if batch_sampler is None
            else getattr(batch_sampler, "sampler", batch_sampler)
        ),
        "batch_sampler": batch_sampler,
        "dataset": loader.dataset,
    }
    return {name: holder for name, holder in holders.items() if hasattr(type(holder), "set_epoch")}


def _read_epochs(loader: Any) -> dict[str, Any]:
    """Return an addition to the loader's state: what the script has passed to ``set_epoch``."""
    epochs = {
        name: getattr(holder, "epoch", None) for name, holder in _find_epoch_holders(loader).items()
    }
    epochs = {name: int(epoch) for name, epoch in epochs.items() if isinstance(epoch, Integral)}
    return {_EPOCHS_KEY: epochs} if epochs else {}
