"""Makes a loader from ``accelerator.prepare`` a part for ``run.restore``.

It resumes like the loader of a trainer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import Any

from keepstep.dataloading.base import LoaderPosition, has_length
from keepstep.dataloading.batch_tracker import EARLY, BatchTracker
from keepstep.dataloading.sample_order import check_order
from keepstep.dataloading.sources import DISPATCHER
from keepstep.frameworks.pytorch.loaders.replay import (
    DataPosition,
    RunContext,
    isolate_worker_seeds,
)
from keepstep.patches.data import PREPARED_LOADER
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.tree import StateError


class PreparedPosition(LoaderPosition):
    """Becomes the loader's ``keepstep_position``, and takes over its passes and its state."""

    def __init__(self, run: RunContext, loader: Any) -> None:
        if not PREPARED_LOADER.fits(DataLoaderAdapter=loader):
            raise StateError(
                "restore: KeepStep cannot follow a loader of this version of accelerate. "
                "Use 1.6 or newer, and the newest KeepStep"
            )
        self._loader = loader
        self._start = _patch(type(loader))
        self._data = DataPosition(run, checks_order=False)
        self.feed = BatchTracker(lambda _: None)  # ``BatchTrackerGroup`` gives it a voice
        self.feed.order_warning = check_order(loader.base_dataloader)
        self._states: dict[int, dict[str, Any]] = {}  # after each batch that a prefetcher may hold
        self._loaded: dict[str, Any] | None = None  # until the next pass has begun
        # The newest batch ends its epoch, and the loader has not counted that yet.
        self._is_last = False
        self._is_native = False  # this pass continues from a state of accelerate's own
        self._early = any(each is loader for each in loader.gradient_state.dataloader_references)
        vars(loader).update(
            keepstep_position=self, state_dict=self.state_dict, load_state_dict=self.load_state_dict
        )

    def __iter__(self) -> Iterator[Any]:
        return self._start(self._loader)

    def batches(self) -> Iterator[Any]:
        feed = self.feed
        data = self._data
        self._states[feed.handed_out] = self._state()
        data.taken = data.taken if self._loaded else 0
        self._early = False
        batches = (
            iter(self)
            if self._is_native
            else data.batches(self, [self._loader], self._loader.iteration)
        )
        with isolate_worker_seeds():
            first = iter(list(islice(batches, 1)))
        self._loaded = None
        for batch in chain(first, batches):
            self._is_last = self._loader.end_of_dataloader
            self._states = {
                number: state
                for number, state in self._states.items()
                if number >= feed.oldest_needed
            }
            if feed.needs_history():
                self._states[feed.handed_out + 1] = self._state()
            feed.hand_out()
            yield batch
        data.taken = 0
        self._is_last = False
        self._is_native = False
        feed.end()

    def is_between_epochs(self) -> bool:
        state = self._lagging()
        return (
            state.get("taken") == 0
            if state
            else self._is_last or not (self._data.taken or self._is_native)
        )

    def has_common_ends(self, world_size: int) -> bool:
        return (
            world_size == 1
            or isinstance_by_name(self._loader, DISPATCHER)
            or has_length(self._loader)
        )

    def _lagging(self) -> dict[str, Any] | None:
        return (
            self._states.get(self.feed.used())
            if self.feed.threaded or self.feed.used() < self.feed.handed_out
            else None
        )

    def _state(self) -> dict[str, Any]:
        if self._is_native:
            return dict(type(self._loader).state_dict(self._loader))
        return self._loaded or self._data.state_dict(self._is_last) | {
            "epoch": self._loader.iteration + self._is_last
        }

    def state_dict(self) -> dict[str, Any]:
        if self._early:
            self.feed.warn(EARLY)
        return dict(self._lagging() or self._state())

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._is_native = "taken" not in state
        self._is_last = False
        if self._is_native:
            self._loader.base_dataloader.load_state_dict(state)
        else:
            self._data.load_state_dict(state)
            self._loaded, self._loader.iteration = state | self._data.import_mark(), state["epoch"]


def _patch(kind: Any) -> Callable[[Any], Iterator[Any]]:
    """Send the passes of this class's loaders through their position, if they have one.

    Return the original ``__iter__``.
    """
    start: Callable[[Any], Iterator[Any]] = getattr(kind.__iter__, "original", kind.__iter__)

    def followed(loader: Any) -> Any:
        position = vars(loader).get("keepstep_position")
        return start(loader) if position is None else position.batches()

    vars(followed)["original"] = start
    PREPARED_LOADER.replace(kind, __iter__=followed)
    return start
