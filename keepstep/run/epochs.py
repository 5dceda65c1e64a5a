"""Counts the epochs of ``run.epochs``, and lets the top of an epoch take effect only once.

The "top" is the script's code from the start of an epoch to its first batch. A restart inside the
epoch must run it again, because it may set local variables. So the top gets the small state that
the epoch began with, and computes the same values. The restored state returns at the first batch.

The "small state" is the global generators, the modules' modes, the optimizers' hyperparameters, and
the parts that change in place and hold few values.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from copy import copy
from typing import Any

from keepstep.frameworks.base import FrameworkAdapter
from keepstep.frameworks.data_positions import DataPositions
from keepstep.state.arrays import DCP_STATEFUL, NNX_CLASSES, isinstance_by_name
from keepstep.state.elastic import copy_tree
from keepstep.state.in_place import OriginalArrays, iter_leaves
from keepstep.state.modes import ModuleModes
from keepstep.state.parts import (
    get_part_state,
    is_generator,
    pack_sequences,
    refill_container,
    restore_part,
    unpack_sequences,
)
from keepstep.state.saved_stages import RankLocalState
from keepstep.state.tree import CAPTURE_ERRORS, StateError, flatten_tree

MAX_SMALL_SIZE = 100_000  # elements of arrays, plus characters of other values
_FILL_ALL = RankLocalState()  # makes ``OriginalArrays`` fill each array in place
NO_POSITION = (
    "run.step: the steps of this epoch do not follow one pass over saved data, so a restart could "
    "not find its place. Pass the data to run.restore, and give each epoch one `for batch in "
    "data:`. Make two loops two epochs: `data = (first, second)[epoch % 2]`. Data without a "
    "position needs `while run.steps < N:`, and a prefetcher needs keepstep.data.set_prefetch_depth"
)
NO_COUNT = (
    "run.epochs: the saved state comes from a script that did not use run.epochs, "
    "so its number of epochs is unknown. Keep the earlier loop, or train from scratch"
)


class SmallState:
    """Copies and sets the small state.

    ``parts`` and ``containers``, the plain parts that change in place, are the training's dicts.
    """

    def __init__(
        self,
        adapter: FrameworkAdapter,
        parts: Mapping[str, Any],
        containers: Mapping[str, Any],
        modes: ModuleModes,
    ) -> None:
        self._adapter = adapter
        self._parts = parts
        self._containers = containers
        self._modes = modes

    def read(self, skipped: Collection[str], keeps_large: bool) -> dict[str, Any]:
        """Return a copy, without the objects named in ``skipped``.

        ``keeps_large``: also refer to the containers' large values, so it cannot be saved.
        """
        self._modes.record()
        states: dict[str, Any] = {}
        for name, part in self._parts.items():
            if name in self._containers:
                items = part if isinstance(part, dict) else {name: part}
                states[name] = self._copy_items(items, keeps_large)
            elif _has_groups(part):
                states[name] = [self._copy_items(_omit_weights(each)) for each in part.param_groups]
            elif name not in skipped and _may_be_small(part):
                with suppress(*CAPTURE_ERRORS):  # some objects have a state only after a step
                    states[name] = self._copy_items({name: get_part_state(part)})
        random = self._adapter.random_state()
        return {"parts": states, "modes": self._modes.state(), "random": random}

    def _copy_items(self, items: Mapping[Any, Any], keeps_large: bool = False) -> dict[Any, Any]:
        copies = {}
        for key, value in items.items():
            if self._is_small(value):
                copies[key] = copy_tree(value)
            elif keeps_large:
                copies[key] = copy(value) if type(value) in (list, dict, deque) else value
        return copies

    def _is_small(self, value: Any) -> bool:
        """Whether a snapshot can hold the value a second time, for any number of ranks."""
        with suppress(*CAPTURE_ERRORS):
            arrays = [leaf for _, leaf in iter_leaves(value) if hasattr(type(leaf), "shape")]
            room = MAX_SMALL_SIZE - sum(math.prod(array.shape) for array in arrays)
            if room > 0 and all(getattr(array, "is_fully_replicated", True) for array in arrays):
                skeleton, _ = flatten_tree(pack_sequences(value, self._adapter.to_node))
                return len(str(skeleton)) <= room
        return False

    def rewind(self, start: Mapping[str, Any], skipped: Collection[str]) -> Callable[[], None]:
        """Set the state that an epoch began with. Return a function that brings this one back."""
        current = self.read(skipped, keeps_large=True)
        arrays = OriginalArrays(self._containers)

        def put_back() -> None:
            # The top may have stored an array that has other uses, such as a first hidden state.
            replaced = arrays.list_replaced(self._containers)
            on_device = dict.fromkeys(self._containers)
            self._write(current, RankLocalState(replaced=replaced, on_device=on_device))

        self._write(start, _FILL_ALL)
        return put_back

    def _write(self, state: Mapping[str, Any], placement: RankLocalState) -> None:
        originals = OriginalArrays(self._containers)
        trees = dict(self._containers)
        for name in state["parts"].keys() & self._parts.keys():
            part, items = self._parts[name], state["parts"][name]
            if name in trees and isinstance(part, dict):
                trees[name] = type(part)(dict(part) | items if placement is _FILL_ALL else items)
            elif name in trees:
                trees[name] = items.get(name, part)
            elif _has_groups(part):
                for group, saved in zip(part.param_groups, items, strict=False):
                    group |= OriginalArrays({name: group}).put_back({name: saved}, _FILL_ALL)[name]
            elif _may_be_small(part) and name in items:
                restore_part(part, items[name])
        for name, tree in originals.put_back(trees, placement).items():
            refill_container(self._containers[name], tree)
        self._modes.load(state["modes"])
        self._adapter.set_random_state(state["random"])


def _has_groups(part: Any) -> bool:
    return isinstance(getattr(part, "param_groups", None), list)


def _omit_weights(group: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in group.items() if key not in ("params", "param_names")}


def _is_module(part: Any) -> bool:
    return isinstance_by_name(part, "torch.nn.Module")


def _may_be_small(part: Any) -> bool:
    """Whether it is a generator, or an object with a ``state_dict`` that is no model."""
    if _is_module(part):
        return next(part.parameters(), None) is None  # a metric
    # The ``state_dict`` of a Stateful with a model may step its optimizer, to create the moments.
    attributes = getattr(part, "__dict__", {}).values()
    if any(map(_has_groups, attributes)) and any(map(_is_module, attributes)):
        return False
    is_excluded = isinstance_by_name(part, DCP_STATEFUL, *NNX_CLASSES)
    return not is_excluded and (hasattr(part, "load_state_dict") or is_generator(part))


class EpochCounter:
    """Knows which epoch a restart continues, and whether from its start."""

    def __init__(self, adapter: FrameworkAdapter, data: DataPositions, small: SmallState) -> None:
        self._adapter = adapter
        self._data = data
        self._small = small
        self.number: int | None = None  # the running epoch, or else the next. None without a loop
        self.count = 0  # of the newest loop
        self._left_count = 0  # of a loop that the script has left early, to end the training
        self._start: dict[str, Any] | None = None  # the small state, while an epoch runs
        self._restored_loaders: list[str] = []  # see ``state``
        # The passes that all steps of the running epoch have followed. None before its first step.
        self._passes: dict[str, int] | None = None

    @property
    def is_inside_pass(self) -> bool:
        """Whether a restart would continue the inner loop of a running epoch."""
        return bool(self._start) and bool(self._data.list_open_passes())

    def count_from_data(self) -> None:
        """Take the count from the data, for a state that has none. Raises StateError."""
        self.number = self._data.read_epoch()
        if self.number is None:
            raise StateError(NO_COUNT)

    def has_next(self, is_other_job: bool) -> bool:
        """Return whether an epoch is left, and no ``break`` has ended the loop before a restart."""
        # Inside a pass, the script checks its limit again, and a retry may have raised that.
        has_left = self.count <= self._left_count and not (is_other_job and self._restored_loaders)
        return (self.number or 0) < self.count and not has_left

    def leave(self) -> None:
        """Record that the training is over, if a ``break`` has followed the steps of an epoch."""
        if self._start and self._passes is not None:
            self._left_count = self.count
            if not self._passes or self._passes.keys() - self._data.list_open_passes():
                self.end()

    def begin(self) -> None:
        self._left_count = 0
        skipped = self._data.list_holders()
        self._passes = dict.fromkeys(self._restored_loaders, 0) or None
        if self._start and self._restored_loaders:
            start = unpack_sequences(copy_tree(self._start), self._adapter.from_node)
            self._data.call_before_fetch(self._restored_loaders, self._small.rewind(start, skipped))
        else:
            start = self._small.read(skipped, keeps_large=False)
            self._start = pack_sequences(start, self._adapter.to_node)
        self._restored_loaders = []

    def step_finished(self) -> None:
        """Raise StateError if a restart could not find its place in the running epoch."""
        was_outside = self._passes == {}
        self._passes = self._data.follow_passes(self._passes)
        # One step outside the passes may be the last line of the epoch.
        if self._start and not self._passes and (was_outside or self.is_inside_pass):
            raise StateError(NO_POSITION)

    def end(self) -> None:
        self.number = (self.number or 0) + 1
        self._start = None

    def state(self) -> dict[str, Any]:
        """Return the epoch to continue, and for one that has begun, its start and its loaders."""
        loaders = self._restored_loaders or self._data.list_open_passes()
        if not self._start or self.number is None:
            return {"number": self.number, "left": self._left_count}
        if not loaders:  # a step outside a pass is the epoch's last line
            return {"number": self.number + (self._passes is not None)}
        return {
            "number": self.number,
            "left": self._left_count,
            "start": self._start,
            "loaders": loaders,
        }

    def load(self, state: Mapping[str, Any]) -> None:
        self.number = state.get("number")
        self._left_count = state.get("left", 0)
        self._start = state.get("start")
        self._restored_loaders = state.get("loaders", [])
