"""Gives each source of data among the parts a ``BatchTracker``, which tells what training has used.

The parts are the objects that the script has passed to ``run.restore``. Sources are KeepStep's
``Batches``, torchdata's StatefulDataLoader (``LOADER``), and accelerate's loaders. A ``STREAM`` is
a streaming dataset of Hugging Face ``datasets``. A ``feed`` is a tracker too.

A StatefulDataLoader only notes a loaded state, in ``next_iter_state``, and applies it when it
creates its iterator. Its ``state_dict`` creates that iterator too, and then sets
``_initial_iter_for_state_dict``, so that the next loop reuses it.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable, Mapping
from functools import cache, partial
from numbers import Integral
from typing import TYPE_CHECKING, Any, NamedTuple

from keepstep.dataloading.base import LoaderPosition, has_length
from keepstep.dataloading.batch_tracker import BatchTracker
from keepstep.patches.data import STATEFUL_LOADER, STREAM_POSITION
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.elastic import copy_tree

if TYPE_CHECKING:
    import torch
    from torch.utils.data import DataLoader

# Attribute; see ``keepstep.data.set_prefetch_depth``.
STATED_DEPTH_ATTRIBUTE = "keepstep_prefetch_depth"
INEXACT_STREAM_WARNING = (
    "{name} saves the state_dict of a streaming dataset, which leaves out buffered samples, "
    "so a restart may skip or repeat some. "
    "Put the stream directly into a StatefulDataLoader, and pass only that loader to run.restore"
)
UNKNOWN_VERSION_WARNING = (
    "KeepStep cannot follow {name} with this version of torchdata or datasets, "
    "and saves only its own state_dict. A restart may skip or repeat buffered samples. "
    "Upgrade both libraries and KeepStep"
)
_EPOCHS_KEY = "keepstep_epochs"
STREAM = "datasets.iterable_dataset.IterableDataset"
LOADER = "torchdata.stateful_dataloader.stateful_dataloader.StatefulDataLoader"
BATCHES = "keepstep.data.Batches"
_SOURCES = BATCHES, LOADER
DISPATCHER = "accelerate.data_loader.DataLoaderDispatcher"
ACCELERATE_LOADERS = "accelerate.data_loader.DataLoaderShard", DISPATCHER
_loaders: weakref.WeakKeyDictionary[Any, _LoaderStates] = weakref.WeakKeyDictionary()


class BatchTrackerGroup:
    """The batch trackers of one training, as a ``StepListener``.

    ``warn`` takes a key and a text.
    """

    def __init__(self, warn: Callable[[str, str], None]) -> None:
        self._warn = warn
        self.by_name: dict[str, BatchTracker] = {}
        self._loaders: dict[str, _LoaderStates] = {}

    def follow(self, parts: Mapping[str, Any]) -> None:
        """Start to track the data sources among the parts and among their attributes.

        ``parts`` are the objects that the script has passed to ``run.restore``, by name.
        """
        self.by_name = {}
        self._loaders = {}
        for part_name, part in parts.items():
            position = (
                find_loader_position(part)
                if isinstance_by_name(part, *ACCELERATE_LOADERS)
                else None
            )
            # ``DataPositions`` has already given accelerate's loader a position with a tracker.
            if position is not None:
                position.tracker.warn = partial(self.warn, part_name)
                self.by_name[part_name] = position.tracker
                # The script may have stated the depth, with ``set_prefetch_depth``.
                position.tracker.depth = vars(part).get(STATED_DEPTH_ATTRIBUTE, 0)
                continue
            # We can fix a stream's position only if it is directly inside a StatefulDataLoader.
            if isinstance_by_name(part, STREAM) or holds_inexact_stream(
                part.dataset if isinstance_by_name(part, LOADER) else part
            ):
                self.warn(part_name, INEXACT_STREAM_WARNING)
            sources_in_attributes = {
                f"{part_name}.{key}": value
                for key, value in getattr(part, "__dict__", {}).items()
                if isinstance_by_name(value, *_SOURCES)
            }
            for name, source in ({part_name: part} | sources_in_attributes).items():
                self._follow_source(name, source)

    def _follow_source(self, name: str, source: Any) -> None:
        """Track ``source`` if it is a ``Batches`` or a StatefulDataLoader. Ignore anything else."""
        warn = partial(self.warn, name)
        if isinstance_by_name(source, LOADER) and not can_follow(source):
            warn(UNKNOWN_VERSION_WARNING)
            return
        # Reuse the tracker of a source that we follow already.
        if isinstance_by_name(source, BATCHES):
            tracker = source.feed or source.follow(BatchTracker(warn))
        elif isinstance_by_name(source, LOADER):
            self._loaders[name] = _loaders.get(source) or _LoaderStates(source, BatchTracker(warn))
            tracker = self._loaders[name].tracker
        else:
            return
        tracker.depth = vars(source).get(STATED_DEPTH_ATTRIBUTE, 0)
        if tracker not in self.by_name.values():  # a source with several names keeps its first
            tracker.warn = warn
            self.by_name[name] = tracker

    def warn(self, name: str, text: str) -> None:
        self._warn(text.format(name=name), text.format(name=name))

    def state(self) -> dict[str, Any]:
        """Return what a restart should know about each source, apart from its position."""
        return {
            name: {
                "batches_per_step": tracker.batches_per_step,
                "generator": self._get_generator_state_to_save(name),
            }
            for name, tracker in self.by_name.items()
        }

    def _get_generator_state_to_save(self, name: str) -> torch.Tensor | None:
        """Return the state of this loader's ``generator``, or None if it has none to save.

        If several loaders share a generator, only the one that trains saves it.
        """
        loader = self._loaders.get(name)
        if loader is None:
            return None
        sharing = (other for other in self._loaders.values() if other.generator is loader.generator)
        # Validation data is read in whole passes, and False sorts first.
        training_loader = min(sharing, key=lambda other: other.tracker.only_whole_passes)
        return loader.generator_state() if loader is training_loader else None

    def resume(self, state: Mapping[str, Any]) -> None:
        """Load the result of ``state`` from before the restart."""
        for name in state.keys() & self.by_name.keys():
            self.by_name[name].batches_per_step = state[name].get("batches_per_step", 1)
            if name in self._loaders:
                self._loaders[name].restore_generator(state[name].get("generator"))

    def step_finished(self) -> None:
        """Update each tracker after a step."""
        for tracker in self.by_name.values():
            tracker.step_finished()

    def changed_since_step(self) -> bool:
        return any(tracker.is_inside_step() for tracker in self.by_name.values())


def can_follow(part: Any) -> bool:
    """Return whether it is a StatefulDataLoader, and our patches fit it and its dataset."""
    if not (isinstance_by_name(part, LOADER) and STATEFUL_LOADER.fits(StatefulDataLoader=part)):
        return False
    return not isinstance_by_name(part.dataset, STREAM) or STREAM_POSITION.fits(
        IterableDataset=part.dataset
    )


def find_loader_position(part: Any) -> LoaderPosition | None:
    """Return the position of a loader that KeepStep follows, or None for any other part."""
    if isinstance_by_name(part, *ACCELERATE_LOADERS):
        # KeepStep attaches this attribute when it begins to follow a loader of accelerate.
        position: LoaderPosition | None = vars(part).get("keepstep_position")
        return position
    if isinstance_by_name(part, BATCHES) and part.feed is not None:
        return _BatchesPosition(part, part.feed)
    if can_follow(part):
        return _loaders.get(part)
    return None


def holds_inexact_stream(owner: Any) -> bool:
    """Return whether ``owner`` wraps a stream whose own state would lose buffered samples.

    We take any iterable with a ``state_dict`` and a stream in an attribute for such a wrapper.
    """
    streams = [
        value
        for value in getattr(owner, "__dict__", {}).values()
        if isinstance_by_name(value, STREAM)
    ]
    wraps_stream = streams and hasattr(owner, "state_dict") and hasattr(owner, "__iter__")
    if not wraps_stream or "torch" not in sys.modules:  # the import below would load torch
        return False
    from keepstep.dataloading.streams import has_exact_state

    return not all(map(has_exact_state, streams))


def _new_iterator(loader_ref: Callable[[], Any]) -> Any:
    """Create an iterator of a StatefulDataLoader, in place of its ``_get_iterator``.

    A stream gets an exact position from ``ExactStream``, and the loader keeps its original.
    ``loader_ref`` is a weak reference, because the loader itself holds this function.
    """
    from keepstep.dataloading.streams import ExactStream

    loader = loader_ref()

    def warn(text: str) -> None:
        states = _loaders.get(loader_ref())
        if states is not None:
            states.tracker.warn(text)

    dataset = (
        ExactStream(loader.dataset, warn)
        if isinstance_by_name(loader.dataset, STREAM)
        else loader.dataset
    )
    with STATEFUL_LOADER.swap(loader, dataset=dataset):
        iterator = type(loader)._get_iterator(loader)
    _follow_iterator_class(iterator, warn)
    return iterator


class _StateAfterBatch(NamedTuple):
    """A loader after one of its batches."""

    state: Any  # its ``state_dict``
    yielded: int  # batches in this epoch
    generator: torch.Tensor | None  # the state of its ``generator``


class _BatchesPosition(LoaderPosition):
    """The position of a ``Batches``, which counts its batches itself."""

    def __init__(self, batches: Any, tracker: BatchTracker) -> None:
        self._batches = batches
        self.tracker = tracker

    def is_between_epochs(self) -> bool:
        """Return whether the next sample is the first of an epoch."""
        return not self._batches.state_dict()["sample"]

    def has_common_epoch_ends(self, world_size: int) -> bool:
        return True

    def is_endless(self) -> bool:
        return bool(self._batches.is_endless)


class _LoaderStates(LoaderPosition):
    """Makes a loader's ``state_dict`` return the state that it had after the last batch that
    training has used.
    """

    def __init__(self, loader: Any, tracker: BatchTracker) -> None:
        """Begin to follow ``loader``: patch its ``state_dict`` and how it creates iterators."""
        if loader._iterator is not None:
            _follow_iterator_class(loader._iterator, tracker.warn)
        self.tracker = tracker
        self._loader = weakref.ref(loader)
        # The loader's state after each batch that training may not have passed yet, by its number.
        self._state_by_batch: dict[int, _StateAfterBatch] = {}
        # Its state after a thread has ended the newest pass, by the number of the last batch.
        self._state_after_pass: dict[int, _StateAfterBatch] = {}
        _loaders[loader] = self
        self.generator = loader.generator
        self._restored_generator: torch.Tensor | None = None
        is_restored = "_get_iterator" in vars(loader)  # ``begin_restored_epoch`` has replaced it
        STATEFUL_LOADER.replace(
            loader, state_dict=self._state_dict, _get_iterator=self._first_iterator
        )
        if (
            loader._initial_iter_for_state_dict
            and isinstance_by_name(loader.dataset, STREAM)
            and not is_restored
        ):
            # An early ``state_dict`` has created an iterator without our ``ExactStream``. Loading
            # that state again drops the iterator, and keeps the position.
            loader.load_state_dict(type(loader).state_dict(loader))

    def _first_iterator(self) -> Any:
        """Create the loader's first iterator, and then restore the loader's ``generator``.

        The generator comes second, because creating an iterator draws from it. This method stands
        in for ``loader._get_iterator`` once. Later calls go to ``_new_iterator``.
        """
        loader: Any = self._loader()
        STATEFUL_LOADER.replace(loader, _get_iterator=partial(_new_iterator, self._loader))
        iterator = loader._get_iterator()
        if self._restored_generator is not None:
            self.generator.set_state(self._restored_generator)
        return iterator

    def is_between_epochs(self) -> bool:
        """Return whether training has used none or all of the current epoch's batches."""
        loader: Any = self._loader()
        if loader.next_iter_state is not None:  # it has not applied its restored position yet
            return False
        # If a prefetcher has taken the loader ahead, count only the batches that training has used.
        lagging = self.lagging_state()
        if lagging is None:
            used_batches = getattr(loader._iterator, "_num_yielded", 0)
        else:
            used_batches = lagging.yielded
        return used_batches in (0, len(loader))

    def has_common_epoch_ends(self, world_size: int) -> bool:
        """Return whether we know that epochs end at the same step on all ranks.

        A DistributedSampler ensures that, because it gives each rank the same number of samples.
        """
        loader: Any = self._loader()
        if not has_length(loader):
            return False
        return world_size == 1 or isinstance_by_name(
            loader.sampler, "torch.utils.data.DistributedSampler"
        )

    def began_with_empty_pass(self) -> bool:
        return self.tracker.began_at_end

    def lagging_state(self) -> _StateAfterBatch | None:
        """Return the loader's state after the last batch that training has used.

        Return None if the loader's own state is better: it has not moved since, and no thread can
        move it while we read it.
        """
        tracker = self.tracker
        used = tracker.used()
        if not tracker.is_threaded and used == tracker.handed_out:
            return None
        after_batch = self._state_by_batch.get(used)
        # Validation data must know that its pass has ended, or a restart would find it empty.
        if tracker.only_whole_passes:
            return self._state_after_pass.get(used, after_batch)
        return after_batch

    def _state_dict(self) -> Any:
        """Stand in for ``loader.state_dict``, and return the position of training."""
        loader: Any = self._loader()
        lagging = self.lagging_state()
        if lagging is not None:
            return lagging.state
        return type(loader).state_dict(loader) | _get_epochs_state(loader)

    def generator_state(self) -> torch.Tensor | None:
        lagging = self.lagging_state()
        # After the newest pass, another loader may have drawn from the same generator.
        if lagging is None or lagging is self._state_after_pass.get(self.tracker.handed_out):
            return _generator_state(self._loader())
        return lagging.generator

    def restore_generator(self, state: torch.Tensor | None) -> None:
        """Restore the loader's ``generator``.

        torchdata restores it without the seed that each epoch draws, so later epochs would get
        another order.
        """
        loader: Any = self._loader()
        if state is None or self.generator is None:
            return
        if loader._iterator is None:  # creating it will draw
            self._restored_generator = state
        else:
            self.generator.set_state(state)

    def _copy_state(self, iterator: Any) -> _StateAfterBatch:
        loader = self._loader()
        return _StateAfterBatch(
            copy_tree(iterator.state_dict()) | _get_epochs_state(loader),
            iterator._num_yielded,
            _generator_state(loader),
        )

    def fetch(self, iterator: Any, original_next: Callable[[Any], Any]) -> Any:
        """Return the iterator's next batch, and remember the loader's state after it if needed.

        A prefetcher may take the loader ahead of training. A snapshot then needs one of these
        earlier states.
        """
        tracker = self.tracker
        if not tracker.handed_out:
            # Number 0 is the state before the first batch.
            self._state_by_batch[0] = self._copy_state(iterator)
        tracker.begin_fetch()
        try:
            batch = original_next(iterator)
        except StopIteration:
            if tracker.is_threaded and tracker.only_whole_passes:
                self._state_after_pass = {tracker.handed_out: self._copy_state(iterator)}
            tracker.end()
            raise
        # Remember the state before ``hand_out`` counts the batch, so that it is there when another
        # thread asks for that number.
        if tracker.may_lag:
            self._state_by_batch[tracker.handed_out + 1] = self._copy_state(iterator)
        unneeded_batches = [
            number
            for number in list(self._state_by_batch)
            if number < tracker.oldest_needed or not tracker.may_lag
        ]
        for number in unneeded_batches:
            del self._state_by_batch[number]
        tracker.hand_out()
        return batch


def _epoch_holders(loader: DataLoader[Any]) -> dict[str, Any]:
    """Return the loader's samplers and dataset, by name, if they have ``set_epoch``."""
    if loader.batch_sampler is None:
        sampler = loader.sampler
    else:
        sampler = getattr(loader.batch_sampler, "sampler", loader.batch_sampler)
    holders = {
        "sampler": sampler,
        "batch_sampler": loader.batch_sampler,
        "dataset": loader.dataset,
    }
    return {name: holder for name, holder in holders.items() if hasattr(type(holder), "set_epoch")}


def _get_epochs_state(loader: Any) -> dict[str, Any]:
    """Return an addition to the loader's state: what the script has passed to ``set_epoch``, which
    decides the order.
    """
    epochs = {
        name: getattr(holder, "epoch", None) for name, holder in _epoch_holders(loader).items()
    }
    epochs = {name: int(epoch) for name, epoch in epochs.items() if isinstance(epoch, Integral)}
    return {_EPOCHS_KEY: epochs} if epochs else {}


def begin_restored_epoch(loader: Any, state: Mapping[str, Any]) -> None:
    """Create the iterator of a StatefulDataLoader that has loaded ``state``.

    Call it before restoring the global generators, because a new iterator draws from them.
    """
    # The script calls set_epoch too late for this iterator.
    for name, epoch in state.get(_EPOCHS_KEY, {}).items():
        if name in (holders := _epoch_holders(loader)):
            holders[name].set_epoch(epoch)
    # The iterator needs our substitutes, even if the loader has no ``_LoaderStates`` yet.
    if can_follow(loader) and "_get_iterator" not in vars(loader):
        STATEFUL_LOADER.replace(loader, _get_iterator=partial(_new_iterator, weakref.ref(loader)))
    loader.state_dict()  # creates the iterator


def _generator_state(loader: Any) -> torch.Tensor | None:
    return None if loader.generator is None else loader.generator.get_state()


def _follow_iterator_class(iterator: Any, warn: Callable[[str], None]) -> None:
    """Patch the class that gives this iterator its ``__next__``, or warn if we cannot."""
    if not STATEFUL_LOADER.fits(iterator=iterator):
        warn(UNKNOWN_VERSION_WARNING)
        return
    defining_class = next(base for base in type(iterator).__mro__ if "__next__" in vars(base))
    _patch_iterators(defining_class)


@cache
def _patch_iterators(iterator_class: Any) -> None:
    """Route ``__next__`` through ``_LoaderStates.fetch`` for the loaders that we follow."""
    original_next = iterator_class.__next__

    def followed(iterator: Any) -> Any:
        states = next(
            (states for loader, states in list(_loaders.items()) if loader._iterator is iterator),
            None,
        )
        if states is None:
            return original_next(iterator)
        return states.fetch(iterator, original_next)

    STATEFUL_LOADER.replace(iterator_class, __next__=followed)
