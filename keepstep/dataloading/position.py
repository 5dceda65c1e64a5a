"""Follows a loader's batches to the training loop, so that a snapshot saves the right position.

We know the kinds of loaders by class name, so that we need not import their libraries.

A loader "hands out" a batch when it produces it. A "pass" is one iteration over the loader.
Training lags behind the loader in two cases that we know of: the script has stated the "depth" of
its own prefetcher, or ``prefetch`` reads the loader in a thread.

A restart from the last step of an epoch would skip whatever the script does before the next one.
So ``EpochEndTracker`` delays that snapshot by one step. A failure in between repeats the last
batch, and everything that follows it.
"""

from __future__ import annotations

import os
import queue
import sys
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sized
from contextlib import suppress
from functools import cache
from typing import Any, NamedTuple

from keepstep.common.stopwatch import DATA_WAIT, STOPWATCH
from keepstep.patches.patch import LibraryPatch
from keepstep.state.arrays import isinstance_by_name

BATCHES = "keepstep.data.Batches"
STREAM = "datasets.iterable_dataset.IterableDataset"
LOADER = "torchdata.stateful_dataloader.stateful_dataloader.StatefulDataLoader"
DISPATCHER = "accelerate.data_loader.DataLoaderDispatcher"
ACCELERATE_LOADERS = "accelerate.data_loader.DataLoaderShard", DISPATCHER
FABRIC_LOADERS = (
    "lightning.fabric.wrappers._FabricDataLoader",
    "lightning_fabric.wrappers._FabricDataLoader",
)
PREPARED_LOADERS = (*ACCELERATE_LOADERS, *FABRIC_LOADERS)
# Attribute; see ``keepstep.data.set_prefetch_depth``.
STATED_DEPTH_ATTRIBUTE = "keepstep_prefetch_depth"


def has_length(loader: Sized) -> bool:
    """Return whether ``len`` works. The loader of a stream has the method, but may raise."""
    try:
        len(loader)
    except (TypeError, NotImplementedError):
        return False
    return True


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


def divert_method(
    patch: LibraryPatch, owner: Any, name: str, handler: Callable[[Any, Any], Any]
) -> None:
    """Send calls of a special method of this one object to ``handler(original, owner)``."""
    # Python looks up special methods on the class.
    defining_class = next(base for base in type(owner).__mro__ if name in vars(base))
    _install_diversion(patch, defining_class, name)
    vars(owner)[f"keepstep{name}"] = handler


@cache
def _install_diversion(patch: LibraryPatch, defining_class: Any, name: str) -> None:
    original = getattr(defining_class, name)

    def diverted(owner: Any) -> Any:
        handler = vars(owner).get(f"keepstep{name}")
        return original(owner) if handler is None else handler(original, owner)

    patch.replace(defining_class, **{name: diverted})


REMEMBERED_USED_BATCHES = 16  # a margin, because a thread may move on while a snapshot reads
THREAD_EXIT_S = 5.0  # how long a loop that ends early waits for the batch that is being read
_CONSEQUENCE = "so a restart may skip or repeat samples"
OTHER_THREAD_WARNING = (
    f"A thread reads {{name}} ahead of training, where KeepStep cannot follow it, {_CONSEQUENCE}. "
    "Replace that thread with keepstep.data.prefetch(batches)"
)
OTHER_PROCESS_WARNING = (
    f"Another process reads {{name}}, where KeepStep cannot follow it, {_CONSEQUENCE}. "
    "Use keepstep.data.prefetch(batches), or a loader's num_workers"
)


class _PrefetchThread(threading.local):
    # The newest batch of each loader that this thread has read. None if it is not one of ours.
    newest_batches: dict[LoaderPosition, int] | None = None


_this_thread = _PrefetchThread()


class LoaderPosition(ABC):
    """How far training has come in one loader. Create it in the training thread.

    It becomes the loader's ``keepstep_position``. ``warn`` takes a text with the placeholder
    {name}. Batches are numbered from 1.
    """

    def __init__(self, loader: Any, warn: Callable[[str], None]) -> None:
        vars(loader)["keepstep_position"] = self
        self._loader: Any = weakref.ref(loader)  # a cycle would keep its workers alive
        self.warn = warn
        self.depth = 0  # batches that have reached the training thread, but wait at a step's end
        self.handed_out = 0
        self.last_batch: Any = None  # that training has received in this step, or in the last one
        self._received = 0  # the newest batch that has reached the training thread
        self._received_at_last_step = 0
        self._used_at_last_step = 0
        self.batches_per_step = 1  # in the last step that could be counted
        self._last_pass_end = 0  # the last batch of the newest pass that has ended
        # No step has finished in the middle of a pass so far, as with validation data.
        self.only_whole_passes = True
        self.began_at_end = False  # the first pass had no batch left
        self.before_fetch: list[Callable[[], None]] = []  # each is called only once
        self.pass_start = 0  # the batch of its epoch at which the newest ``run.enumerate`` began
        self._pid = os.getpid()
        self._training_thread = threading.get_ident()
        self._fetching_thread: int | None = None  # if it is not the training thread
        self._has_foreign_thread = False
        self._state_by_batch: dict[int, Any] = {}  # the loader's, while training may lag behind

    @abstractmethod
    def is_between_epochs(self) -> bool:
        """Return whether training has used none or all of the current epoch's batches."""

    @abstractmethod
    def has_common_epoch_ends(self, world_size: int) -> bool:
        """Return whether we know that epochs end at the same step on all ranks."""

    @abstractmethod
    def count_resumed_batches(self) -> int:
        """Return how many batches of its epoch the next pass leaves out, as it continues one."""

    def is_endless(self) -> bool:
        """Return whether the script reads the loader in a loop that does not end with an epoch."""
        return False

    def is_pass_open(self) -> bool:
        """Return whether the first pass after a restart would be the rest of the current one."""
        return not (self.is_between_epochs() or self.is_endless())

    def continues_pass(self, earlier: int) -> bool:
        """Return whether training has moved on from batch ``earlier``, within the same pass."""
        return earlier < self.used() and not max(1, earlier) <= self._last_pass_end < self.used()

    @property
    def is_threaded(self) -> bool:
        return self._fetching_thread is not None

    @property
    def may_lag(self) -> bool:
        """Whether a snapshot may ask for a position that the loader has already passed."""
        return self.is_threaded or self.depth > 0

    def _remember_state(self, number: int, state: Any) -> None:
        """Keep the loader's state after a batch, and drop those that training has long passed.

        Call it before ``hand_out`` counts that batch, because another thread may then ask for it.
        """
        oldest_needed = self._received - self.depth - REMEMBERED_USED_BATCHES
        self._state_by_batch = {
            batch: kept for batch, kept in self._state_by_batch.items() if batch >= oldest_needed
        } | {number: state}

    def _find_state_at_last_used(self) -> Any:
        """Return the loader's state after the last batch that training has used.

        Return None if the loader's own state is better: it has not moved since, and no thread can
        move it while we read it.
        """
        used = self.used()
        if not self.is_threaded and used == self.handed_out:
            return None
        return self._state_by_batch.get(used)

    def begin_fetch(self) -> None:
        """Note whether the caller is another thread. Call it before the loader moves."""
        while self.before_fetch:
            self.before_fetch.pop()()
        if threading.get_ident() != self._training_thread:
            self._fetching_thread = threading.get_ident()

    def hand_out(self, batch: Any) -> None:
        """Count a batch. Call it in the thread that fetches."""
        self.begin_fetch()
        self.handed_out += 1
        # A fork counts in its own copy of this position, which the rank never sees.
        if os.getpid() != self._pid:
            self.warn(OTHER_PROCESS_WARNING)
        self.receive(self.handed_out, batch)

    def receive(self, number: int, batch: Any) -> None:
        """Note that batch ``number`` has reached the calling thread."""
        if _this_thread.newest_batches is not None:
            _this_thread.newest_batches[self] = number
            return
        self._received = number
        self.last_batch = batch
        self._has_foreign_thread |= threading.get_ident() != self._training_thread

    def end_pass(self) -> None:
        """Note that a pass over the loader has ended."""
        self._last_pass_end = self.handed_out
        if not self.handed_out:
            self.began_at_end = True

    def used(self) -> int:
        """Return the last batch that training has used. A fetching thread gets its own."""
        if threading.get_ident() == self._fetching_thread != self._training_thread:
            return self.handed_out
        return max(self._used_at_last_step, self._received - self.depth)

    def passed(self) -> int:
        """Like ``used``, but an epoch counts as over once its last batch has arrived.

        The loop may skip that batch.
        """
        is_exhausted = self._received == self._last_pass_end
        return max(self.used(), self._received) if is_exhausted else self.used()

    def is_inside_step(self) -> bool:
        """Return whether training has taken a batch for a step that has not finished yet.

        Whole passes since the last step do not count, because they are a validation.
        """
        is_validation = self.only_whole_passes and self._received == self._last_pass_end
        return self._received != self._received_at_last_step and not is_validation

    def step_finished(self) -> None:
        """Note which batch training has reached, and warn if a thread hides that from us."""
        # The thread that reports steps is the one that trains, even if another has created us.
        if self._training_thread != threading.get_ident():
            self._training_thread = threading.get_ident()
            self._has_foreign_thread = False
        received = self._received
        used = self.used()
        if received == self._last_pass_end:
            # The script's prefetcher runs empty, so this step has used batches without fetching.
            estimate = self._used_at_last_step + self.batches_per_step
            used = max(used, min(received, estimate))
        else:
            self.only_whole_passes = False
            self.batches_per_step = max(1, used - self._used_at_last_step)
        if received == self._received_at_last_step:
            self.last_batch = None
        self._used_at_last_step = used
        self._received_at_last_step = received
        if self._has_foreign_thread and not self.only_whole_passes:
            self._has_foreign_thread = False
            self.warn(OTHER_THREAD_WARNING)


class BatchesPosition(LoaderPosition):
    """The position in a ``Batches``, which computes its state from the number of a batch."""

    def is_between_epochs(self) -> bool:
        return not self._loader().state_dict()["sample"]

    def has_common_epoch_ends(self, world_size: int) -> bool:
        return True

    def count_resumed_batches(self) -> int:
        return int(self._loader().remaining()[1].start)

    def is_endless(self) -> bool:
        return bool(self._loader().is_endless)


def find_position(part: Any) -> LoaderPosition | None:
    """Return the position of a loader that KeepStep follows, or None for any other object."""
    position: LoaderPosition | None = getattr(part, "__dict__", {}).get("keepstep_position")
    return position


class _Prefetched(NamedTuple):
    batch: Any
    newest_batches: dict[LoaderPosition, int]  # those that have gone into it


def prefetch(batches: Iterable[Any], count: int = 2) -> Iterator[Any]:
    """Yield ``batches``, while a thread reads up to ``count`` of them ahead.

    ``batches`` is the data that you have passed to ``run.restore``, or any iterable that reads it,
    such as ``map(jax.device_put, data.forever())``. The saved position counts only the batches
    that this has yielded. If you leave the loop early, the next loop skips those that were read
    ahead. Raises ValueError for a ``count`` below 1. An error in the thread is raised in the loop.

    >>> from keepstep.data import prefetch
    >>> list(prefetch(range(3)))
    [0, 1, 2]
    """
    if type(count) is not int or count < 1:
        raise ValueError(f"count is {count!r}, but must be a whole number of batches, 1 or more")
    return _read_in_thread(batches, count)


def _read_in_thread(batches: Iterable[Any], count: int) -> Iterator[Any]:
    ready: queue.Queue[_Prefetched | BaseException | None] = queue.Queue(count)  # None: the end
    is_closed = threading.Event()

    def fill() -> None:
        newest_batches = _this_thread.newest_batches = {}
        try:
            for batch in batches:
                ready.put(_Prefetched(batch, dict(newest_batches)))
                if is_closed.is_set():
                    return
            ready.put(None)
        except BaseException as error:
            ready.put(error)

    thread = threading.Thread(target=fill, name="keepstep-prefetch", daemon=True)
    thread.start()
    take = STOPWATCH.timed(DATA_WAIT, ready.get)
    try:
        while (item := take()) is not None:
            if isinstance(item, BaseException):
                raise item
            for position, number in item.newest_batches.items():
                position.receive(number, item.batch)
            yield item.batch
    finally:
        is_closed.set()
        with suppress(queue.Empty):
            ready.get_nowait()  # the thread may be waiting for room
        if not sys.is_finalizing():
            thread.join(THREAD_EXIT_S)


MAX_DELAYED_STEPS = 4  # a limit, because each step may end an epoch of one of several tiny sources


class EpochEndTracker:
    """Notices when a step ends an epoch of a loader that was passed to ``run.restore``."""

    def __init__(self, world_size: int) -> None:
        self._world_size = world_size
        self.positions: list[LoaderPosition] = []
        self._were_inside_epoch: set[LoaderPosition] = set()  # after the previous step
        self.is_ignored = False
        self._epoch_ends_in_a_row = 0
        # Whether to count the epochs of ``Batches.forever`` too, whose loop runs on across epochs.
        self.includes_endless = False

    def begin(self) -> None:
        """Note where the loaders are before the first step."""
        self._were_inside_epoch = self._find_inside_epoch()

    @property
    def is_now(self) -> bool:
        """Whether the newest step has ended an epoch, so that its snapshot should be delayed."""
        return not self.is_ignored and 0 < self._epoch_ends_in_a_row <= MAX_DELAYED_STEPS

    def can_delay(self) -> bool:
        """Return whether the step that is finishing began or ends inside an epoch.

        Otherwise no step is safer than another.
        """
        return bool(self._were_inside_epoch or self._find_inside_epoch())

    def began_with_empty_pass(self) -> bool:
        return any(position.began_at_end for position in self.positions)

    def step_finished(self) -> None:
        """Note whether this step has ended an epoch."""
        inside_epoch = self._find_inside_epoch()
        # This leaves out a loader that was between epochs before this step too. It is validation
        # data, or has epochs of one step.
        ended = self._were_inside_epoch.intersection(self.positions) - inside_epoch
        self._were_inside_epoch = inside_epoch
        has_ended_epoch = any(self.includes_endless or not each.is_endless() for each in ended)
        self._epoch_ends_in_a_row = self._epoch_ends_in_a_row + 1 if has_ended_epoch else 0

    def _find_inside_epoch(self) -> set[LoaderPosition]:
        # Only the epochs that end at the same step on all ranks count, so that all ranks delay
        # the same snapshots.
        return {
            position
            for position in self.positions
            if position.has_common_epoch_ends(self._world_size) and not position.is_between_epochs()
        }
