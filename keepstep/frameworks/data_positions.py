"""Follows the position of each loader among the parts of one training."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from keepstep.dataloading.position import (
    BATCHES,
    FABRIC_LOADERS,
    LOADER,
    PREPARED_LOADERS,
    STATED_DEPTH_ATTRIBUTE,
    STREAM,
    BatchesPosition,
    EpochEndTracker,
    LoaderPosition,
    find_position,
    has_length,
    holds_inexact_stream,
)
from keepstep.dataloading.stateful_loader import StatefulPosition, follow_stateful_loader
from keepstep.state.arrays import isinstance_by_name

PREFETCHING = "prefetching"  # a snapshot holds ``DataPositions.state_dict`` under this name
_TRAINER_POSITION = "keepstep.frameworks.pytorch.loaders.replay.DataPosition"
INEXACT_STREAM_WARNING = (
    "{name} saves the state_dict of a streaming dataset, which leaves out buffered samples, "
    "so a restart may skip or repeat some. "
    "Put the stream directly into a StatefulDataLoader, and pass only that loader to run.restore"
)


class DataPositions:
    """The loaders of one training. Create it before loading the parts, because it gives the
    loaders their ``state_dict``. After loading, call ``follow`` and ``load_state_dict``.

    ``warn`` takes a key and a text. A loader enters ``replaying()`` while it reads used batches
    again. Raises StateError.
    """

    def __init__(
        self,
        parts: Mapping[str, Any],
        world_size: int,
        warn: Callable[[str, str], None],
        device: Any,
        replaying: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self._warn = warn
        self._device = device
        self._replaying = replaying
        self._loaders: list[tuple[str, Any]] = []  # a position refers to its loader only weakly
        self._positions: dict[str, LoaderPosition] = {}
        self.epoch_ends = EpochEndTracker(world_size)
        self.follow(parts)

    def follow(self, parts: Mapping[str, Any]) -> None:
        """Follow the loaders among the parts and their attributes.

        Call it again if a part is replaced.
        """
        for name, part in parts.items():
            # We can fix a stream's position only if it is directly inside a StatefulDataLoader.
            holder = part.dataset if isinstance_by_name(part, LOADER) else part
            if isinstance_by_name(part, STREAM) or holds_inexact_stream(holder):
                _warn_about(self._warn, name, INEXACT_STREAM_WARNING)
        self._loaders = list(_find_loaders(parts))
        self._positions = {}
        for name, loader in self._loaders:
            warn = partial(_warn_about, self._warn, name)
            position = find_position(loader) or self._create_position(loader, warn)
            if position and position not in self._positions.values():  # it keeps its first name
                position.warn = warn
                position.depth = vars(loader).get(STATED_DEPTH_ATTRIBUTE, 0)
                self._positions[name] = position
        self.epoch_ends.positions = list(filter(None, map(find_position, parts.values())))

    @property
    def is_epoch_end_pending(self) -> bool:
        """Whether the newest step has ended an epoch, so that a snapshot should wait."""
        return self.epoch_ends.is_now

    def ignore_epoch_ends(self) -> None:
        self.epoch_ends.is_ignored = True

    def list_open_passes(self) -> list[str]:
        """Return the names of the loaders whose current pass a restart would continue."""
        return [name for name, position in self._positions.items() if position.is_pass_open()]

    def follow_passes(self, earlier: Mapping[str, int] | None) -> dict[str, int]:
        """Return the last used batch of each loader that has continued its ``earlier`` pass.

        ``earlier`` is a result of this method. With None, take all open passes.
        """
        if earlier is None:
            return {name: self._positions[name].used() for name in self.list_open_passes()}
        return {
            name: position.used()
            for name, position in self._positions.items()
            if name in earlier and position.continues_pass(earlier[name])
        }

    def list_holders(self) -> set[str]:
        """Return the names of the parts that are a loader, or hold one."""
        return {each for name, _ in self._loaders for each in (name, name.rpartition(".")[0])}

    def read_epoch(self) -> int | None:
        """Return the epoch of the first ``Batches``, or None if there is none."""
        epochs = (each.epoch for _, each in self._loaders if isinstance_by_name(each, BATCHES))
        return next(epochs, None)

    def call_before_fetch(self, names: Collection[str], function: Callable[[], None]) -> None:
        """Call the function once, before the first of these loaders moves."""
        pending = [function]
        for name in self._positions.keys() & names:
            self._positions[name].before_fetch = pending

    def step_finished(self) -> None:
        """Call it after the parts' own ``step_finished``, which may move a position."""
        for position in self._positions.values():
            position.step_finished()
        self.epoch_ends.step_finished()

    def list_last_batches(self, parts: Mapping[str, Any]) -> Iterator[tuple[str, Any, int]]:
        """Yield (name, last batch, samples or 0) for each loader that the last step has read."""
        for name, loader in self._loaders:
            if name in self._positions and self._positions[name].last_batch is not None:
                dataset = getattr(loader, "dataset", ())
                # The length of a stream may be a guess, or may read all of it.
                is_stream = isinstance_by_name(dataset, "torch.utils.data.IterableDataset")
                length = len(dataset) if not is_stream and has_length(dataset) else 0
                yield name, self._positions[name].last_batch, length
        for part in parts.values():
            if isinstance_by_name(part, _TRAINER_POSITION):
                yield "data", part.last_batch_sample, part.sample_count

    def changed_since_step(self) -> bool:
        return any(position.is_inside_step() for position in self._positions.values())

    def state_dict(self) -> dict[str, Any]:
        """Return what a restart needs beside the positions, which the parts save themselves.

        It may differ between two runs that train alike.
        """
        return {
            name: {
                "batches_per_step": position.batches_per_step,
                "generator": self._read_generator(position),
                "pass_start": position.pass_start,
            }
            for name, position in self._positions.items()
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load a result of ``state_dict``. Without a saved state, pass an empty one."""
        for name in state.keys() & self._positions.keys():
            position = self._positions[name]
            position.batches_per_step = state[name].get("batches_per_step", 1)
            position.pass_start = state[name].get("pass_start", 0)
            if isinstance(position, StatefulPosition):
                position.restore_generator(state[name].get("generator"))
        self.epoch_ends.begin()

    def _create_position(self, loader: Any, warn: Callable[[str], None]) -> LoaderPosition | None:
        if isinstance_by_name(loader, BATCHES):
            return BatchesPosition(loader, warn)
        if isinstance_by_name(loader, LOADER):
            return follow_stateful_loader(loader, warn)
        from keepstep.frameworks.pytorch.loaders import replay

        is_fabric = isinstance_by_name(loader, *FABRIC_LOADERS)
        kind = replay.FabricPosition if is_fabric else replay.PreparedPosition
        return kind(loader, warn, replay.DataPosition(self._warn, self._device, self._replaying))

    def _read_generator(self, position: LoaderPosition) -> Any:
        """Return the state of a StatefulDataLoader's ``generator``, or None.

        If several loaders share a generator, only the one that trains saves it.
        """
        if not isinstance(position, StatefulPosition):
            return None
        sharing = (
            other
            for other in self._positions.values()
            if isinstance(other, StatefulPosition) and other.generator is position.generator
        )
        # Validation data is read in whole passes, and False sorts first.
        training = min(sharing, key=lambda other: other.only_whole_passes)
        return position.read_generator() if position is training else None


def _warn_about(warn: Callable[[str, str], None], name: str, template: str) -> None:
    text = template.format(name=name)
    warn(text, text)


def _find_loaders(parts: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    for name, part in parts.items():
        if isinstance_by_name(part, BATCHES, LOADER, *PREPARED_LOADERS):
            yield name, part
        if isinstance_by_name(part, *PREPARED_LOADERS):  # its position covers the loader inside
            continue
        for key, value in getattr(part, "__dict__", {}).items():
            if isinstance_by_name(value, BATCHES, LOADER):
                yield f"{name}.{key}", value
