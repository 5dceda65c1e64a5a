"""Gives each source of data among the parts a ``BatchTracker``: ``Batches``, torchdata's
StatefulDataLoader, and accelerate's loaders.

We never test whether a stream repeats its order: a second pass could take samples from a queue.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable, Mapping
from functools import cache, partial
from numbers import Integral
from typing import Any, NamedTuple

from keepstep.dataloading.base import LoaderPosition, has_length
from keepstep.dataloading.batch_tracker import EARLY, BatchTracker
from keepstep.dataloading.random_draws import IN_WORKERS, WatchedCollate
from keepstep.dataloading.sample_order import LOADER as LOADER
from keepstep.dataloading.sample_order import STREAM as STREAM
from keepstep.dataloading.sample_order import check_order, sampler_of
from keepstep.patches.data import STATEFUL_LOADER, STREAM_POSITION
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.elastic import copy_tree
from keepstep.state.pickle_guard import restrict_pickle

# Name of the attached state. It may differ between two runs that train alike.
PREFETCHING = "prefetching"
STATED_DEPTH = "keepstep_prefetch_depth"  # attribute; see ``keepstep.data.set_prefetch_depth``
GUESSED = (
    "When this state was saved, KeepStep could not tell which batch of {name} training had "
    "reached. A few samples may now be skipped or repeated. "
    "To avoid that, call keepstep.data.set_prefetch_depth, "
    "and let a thread hand each batch over through a queue.Queue"
)
INEXACT = (
    "{name} saves the state_dict of a streaming dataset, which leaves out buffered samples, "
    "so a restart may skip or repeat some. "
    "Put the stream directly into a StatefulDataLoader, and pass only that loader to run.restore"
)
UNKNOWN_VERSION = (
    "KeepStep cannot follow {name} with this version of torchdata or datasets, "
    "and saves only its own state_dict. A restart may skip or repeat buffered samples. "
    "Upgrade both libraries and KeepStep"
)
_EPOCHS = "keepstep_epochs"
BATCHES = "keepstep.data.Batches"
_SOURCES = BATCHES, LOADER
DISPATCHER = "accelerate.data_loader.DataLoaderDispatcher"
PREPARED = "accelerate.data_loader.DataLoaderShard", DISPATCHER
_loaders: weakref.WeakKeyDictionary[Any, _LoaderStates] = weakref.WeakKeyDictionary()


class BatchTrackerGroup:
    """The batch trackers of one training, as a ``StepListener``.

    ``warn`` takes a key and a text.
    """

    def __init__(self, warn: Callable[[str, str], None]) -> None:
        self._warn = warn
        self.by_name: dict[str, BatchTracker] = {}
        self._loaders: dict[str, _LoaderStates] = {}
        # Restored positions that are right only without a prefetcher.
        self._unconfirmed: set[str] = set()
        self._has_trainer = False  # then its own position decides

    def follow(self, parts: Mapping[str, Any]) -> None:
        """Follow the sources among the parts and their attributes, from their current
        position on.
        """
        self.by_name = {}
        self._loaders = {}
        self._has_trainer = any(
            isinstance_by_name(part, "keepstep.frameworks.pytorch.loaders.replay.DataPosition")
            for part in parts.values()
        )
        for part_name, part in parts.items():
            position = find_loader_position(part) if isinstance_by_name(part, *PREPARED) else None
            if position is not None:  # ``Run.restore`` has created it
                position.feed.warn, self.by_name[part_name] = (
                    partial(self.warn, part_name),
                    position.feed,
                )
                position.feed.depth.stated = vars(part).get(STATED_DEPTH)
                continue
            if isinstance_by_name(part, STREAM) or holds_inexact_stream(
                part.dataset if isinstance_by_name(part, LOADER) else part
            ):
                self.warn(part_name, INEXACT)
            held = {
                f"{part_name}.{key}": value
                for key, value in getattr(part, "__dict__", {}).items()
                if isinstance_by_name(value, *_SOURCES)
            }
            for name, source in ({part_name: part} | held).items():
                warn = partial(self.warn, name)
                if isinstance_by_name(source, LOADER) and not can_follow(source):
                    warn(UNKNOWN_VERSION)
                    continue
                if isinstance_by_name(source, BATCHES):
                    feed = source.feed or source.follow(BatchTracker(warn))
                elif isinstance_by_name(source, LOADER):
                    self._loaders[name] = _loaders.get(source) or _LoaderStates(
                        source, BatchTracker(warn)
                    )
                    feed = self._loaders[name].feed
                else:
                    continue
                feed.depth.stated = vars(source).get(STATED_DEPTH, 0 if self._has_trainer else None)
                if feed not in self.by_name.values():
                    feed.warn = warn
                    self.by_name[name] = feed

    def warn(self, name: str, text: str) -> None:
        self._warn(text.format(name=name), text.format(name=name))

    def state(self) -> dict[str, Any]:
        """Return what a restart should know about each position."""
        return {
            name: {
                "guessed": feed.is_guessed,
                "ahead": feed.depth.value,
                "sizes": sorted(feed.depth.sizes)[:2],
                "generator": self._generator_of(name),
            }
            for name, feed in self.by_name.items()
        }

    def _generator_of(self, name: str) -> Any:
        """Of the loaders that share a generator, only the one that trains saves it."""
        own = self._loaders.get(name)
        if own is None:
            return None
        sharing = (other for other in self._loaders.values() if other.generator is own.generator)
        return (
            own.generator_state()
            if own is min(sharing, key=lambda other: other.feed.only_whole_passes)
            else None
        )

    def resume(self, state: Mapping[str, Any]) -> None:
        for name in state.keys() & self.by_name.keys():
            depth = self.by_name[name].depth
            depth.restored = state[name]["ahead"]
            depth.sizes = set(state[name].get("sizes", ()))
            if name in self._loaders:
                self._loaders[name].restore_generator(state[name].get("generator"))
            if state[name]["guessed"]:
                self._unconfirmed.add(name)

    def step_finished(self) -> None:
        moved = [feed for feed in self.by_name.values() if feed.changed_since_step()]
        for name, feed in self.by_name.items():
            feed.step_finished(is_idle=bool(moved) and feed not in moved)
            if name in self._unconfirmed and not feed.may_clear_up:
                self._unconfirmed.remove(name)
                if feed.depth.value != 0:
                    self.warn(name, GUESSED)
            # A validation may have any order.
            if feed.order_warning and not (feed.only_whole_passes or self._has_trainer):
                self.warn(name, feed.order_warning)
                feed.order_warning = None

    def changed_since_step(self) -> bool:
        return any(feed.is_inside_step() for feed in self.by_name.values())

    def may_clear_up(self) -> bool:
        """Whether a snapshot should wait for a later step."""
        return any(feed.may_clear_up for feed in self.by_name.values())


def can_follow(part: Any) -> bool:
    """Return whether it is a StatefulDataLoader, and our patches fit it and its dataset."""
    if not (isinstance_by_name(part, LOADER) and STATEFUL_LOADER.fits(StatefulDataLoader=part)):
        return False
    return not isinstance_by_name(part.dataset, STREAM) or STREAM_POSITION.fits(
        IterableDataset=part.dataset
    )


def find_loader_position(part: Any) -> LoaderPosition | None:
    """Return the position of a loader that KeepStep follows, or None for any other part."""
    if isinstance_by_name(part, *PREPARED):
        position: LoaderPosition | None = vars(part).get("keepstep_position")
        return position
    if isinstance_by_name(part, BATCHES) and part.feed is not None:
        return _BatchesPosition(part, part.feed)
    if can_follow(part):
        return _loaders.get(part)
    return None


def holds_inexact_stream(owner: Any) -> bool:
    """Whether an object with a ``state_dict`` has a stream of ``datasets`` whose own state is not
    enough.
    """
    streams = [
        value
        for value in getattr(owner, "__dict__", {}).values()
        if isinstance_by_name(value, STREAM)
    ]
    if not (
        streams
        and hasattr(owner, "state_dict")
        and hasattr(owner, "__iter__")
        and "torch" in sys.modules
    ):
        return False
    from keepstep.dataloading.streams import has_exact_state

    return not all(map(has_exact_state, streams))


def _new_iterator(reference: Callable[[], Any]) -> Any:
    """Create an iterator of a StatefulDataLoader, with an exact stream, and with workers that
    report their draws.
    """
    from keepstep.dataloading.streams import ExactStream

    loader = reference()

    def warn(text: str) -> None:
        states = _loaders.get(reference())
        if states is not None:
            states.feed.warn(text)

    dataset = (
        ExactStream(loader.dataset, warn)
        if isinstance_by_name(loader.dataset, STREAM)
        else loader.dataset
    )
    collate = (
        WatchedCollate(loader.collate_fn, partial(warn, IN_WORKERS))
        if loader.num_workers
        else loader.collate_fn
    )
    with STATEFUL_LOADER.swap(loader, dataset=dataset, collate_fn=collate):
        iterator = type(loader)._get_iterator(loader)
    _follow_iterators_like(iterator, warn)
    return iterator


class _StateAfterBatch(NamedTuple):
    """A loader after one of its batches."""

    state: Any
    yielded: int  # in this epoch
    generator: Any


class _BatchesPosition(LoaderPosition):
    """The position of a ``Batches``, which counts its batches itself."""

    def __init__(self, batches: Any, feed: BatchTracker) -> None:
        self._batches = batches
        self.feed = feed

    def is_between_epochs(self) -> bool:
        return not self._batches.state_dict()["sample"]

    def has_common_ends(self, world_size: int) -> bool:
        return True

    def is_endless(self) -> bool:
        return bool(self._batches.is_endless)


class _LoaderStates(LoaderPosition):
    """Makes a loader's ``state_dict`` return the state that it had after the last batch that
    training has used.
    """

    def __init__(self, loader: Any, feed: BatchTracker) -> None:
        if loader._iterator is not None:
            _follow_iterators_like(loader._iterator, feed.warn)
        self.feed = feed
        self._loader = weakref.ref(loader)
        self._states: dict[int, _StateAfterBatch] = {}
        started = loader._iterator is not None and not loader._initial_iter_for_state_dict
        self._early: Callable[[], Any] = weakref.ref(loader._iterator) if started else lambda: None
        _loaders[loader] = self
        self.generator = loader.generator
        self._restored_generator = None
        is_restored = "_get_iterator" in vars(loader)
        STATEFUL_LOADER.replace(
            loader, state_dict=self._state_dict, _get_iterator=self._first_iterator
        )
        if (
            loader._initial_iter_for_state_dict
            and isinstance_by_name(loader.dataset, STREAM)
            and not is_restored
        ):
            # An early state_dict has made an iterator without our stream.
            loader.load_state_dict(type(loader).state_dict(loader))

    def _first_iterator(self) -> Any:
        loader: Any = self._loader()
        STATEFUL_LOADER.replace(loader, _get_iterator=partial(_new_iterator, self._loader))
        iterator = loader._get_iterator()
        if self._restored_generator is not None:
            self.generator.set_state(self._restored_generator)
        return iterator

    def is_between_epochs(self) -> bool:
        loader: Any = self._loader()
        if loader.next_iter_state is not None:  # it has not applied its restored position yet
            return False
        after = self.lagging_state()
        used = getattr(loader._iterator, "_num_yielded", 0) if after is None else after.yielded
        return used in (0, len(loader))

    def has_common_ends(self, world_size: int) -> bool:
        loader: Any = self._loader()
        if not has_length(loader):
            return False
        return world_size == 1 or isinstance_by_name(
            loader.sampler, "torch.utils.data.DistributedSampler"
        )

    def began_with_empty_pass(self) -> bool:
        return self.feed.began_at_end

    def lagging_state(self) -> _StateAfterBatch | None:
        """Return the loader as training has left it, or None if it has not moved since."""
        # Else only the loader itself knows that its pass has ended.
        may_move = self.feed.threaded and not self.feed.only_whole_passes
        return (
            self._states.get(self.feed.used())
            if may_move or self.feed.used() < self.feed.handed_out
            else None
        )

    def _state_dict(self) -> Any:
        loader: Any = self._loader()
        after = self.lagging_state()
        return type(loader).state_dict(loader) | _epochs(loader) if after is None else after.state

    def generator_state(self) -> Any:
        after = self.lagging_state()
        return _generator_state(self._loader()) if after is None else after.generator

    def restore_generator(self, state: Any) -> None:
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

    def _remember(self, number: int, iterator: Any) -> None:
        loader = self._loader()
        self._states[number] = _StateAfterBatch(
            copy_tree(iterator.state_dict()) | _epochs(loader),
            iterator._num_yielded,
            _generator_state(loader),
        )

    def fetch(self, iterator: Any, fetch: Callable[[Any], Any]) -> Any:
        feed = self.feed
        loader: Any = self._loader()
        # Persistent workers start again with the same iterator.
        if iterator is self._early() and (
            iterator._num_yielded or not getattr(loader, "persistent_workers", False)
        ):
            feed.warn(EARLY)
        self._early = lambda: None
        if not feed.handed_out:
            self._remember(0, iterator)
            feed.order_warning = check_order(loader, self._states[0].state)
        feed.begin_fetch()
        try:
            batch = fetch(iterator)
        except StopIteration:
            feed.end()
            raise
        if feed.needs_history():
            self._remember(feed.handed_out + 1, iterator)
        for number in [
            number
            for number in list(self._states)
            if number < feed.oldest_needed or not feed.needs_history()
        ]:
            del self._states[number]
        feed.hand_out()
        return batch


def _epoch_holders(loader: Any) -> dict[str, Any]:
    holders = {
        "sampler": sampler_of(loader),
        "batch_sampler": loader.batch_sampler,
        "dataset": loader.dataset,
    }
    return {name: one for name, one in holders.items() if hasattr(type(one), "set_epoch")}


def _epochs(loader: Any) -> dict[str, Any]:
    """Return an addition to the loader's state: what the script has passed to ``set_epoch``, which
    decides the order.
    """
    epochs = {name: getattr(one, "epoch", None) for name, one in _epoch_holders(loader).items()}
    epochs = {name: int(epoch) for name, epoch in epochs.items() if isinstance(epoch, Integral)}
    return {_EPOCHS: epochs} if epochs else {}


def begin_restored_epoch(loader: Any, state: Mapping[str, Any]) -> None:
    """Create the iterator of a loader that has loaded ``state``.

    Call it before restoring the global generators, because that draws.
    """
    # The script calls set_epoch too late for this iterator.
    for name, epoch in state.get(_EPOCHS, {}).items():
        if name in (holders := _epoch_holders(loader)):
            holders[name].set_epoch(epoch)
    if can_follow(loader) and "_get_iterator" not in vars(loader):
        STATEFUL_LOADER.replace(loader, _get_iterator=partial(_new_iterator, weakref.ref(loader)))
    # It may read samples. The guard has its own hook where torchdata loads state.
    with restrict_pickle(False):
        loader.state_dict()


def _generator_state(loader: Any) -> Any:
    return None if loader.generator is None else loader.generator.get_state()


def _follow_iterators_like(iterator: Any, warn: Callable[[str], None]) -> None:
    if not STATEFUL_LOADER.fits(iterator=iterator):
        warn(UNKNOWN_VERSION)
        return
    _patch_iterators(next(kind for kind in type(iterator).__mro__ if "__next__" in vars(kind)))


@cache
def _patch_iterators(kind: Any) -> None:
    fetch = kind.__next__

    def followed(iterator: Any) -> Any:
        states = next(
            (states for loader, states in list(_loaders.items()) if loader._iterator is iterator),
            None,
        )
        return fetch(iterator) if states is None else states.fetch(iterator, fetch)

    STATEFUL_LOADER.replace(kind, __next__=followed)
