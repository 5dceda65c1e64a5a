"""Keeps snapshots away from the last step of an epoch.

A restart from that step would begin with the next epoch, and skip whatever the script does in
between. So that snapshot is taken one step later. A failure in between repeats the last batch, and
everything that follows it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from keepstep.dataloading.base import LoaderPosition
from keepstep.dataloading.sources import find_loader_position

MAX_DELAYED_STEPS = 4  # a limit, because each step may end an epoch of one of several tiny sources


class EpochEndTracker:
    """Notices when a step ends an epoch of a loader that was passed to ``run.restore``."""

    def __init__(self, world_size: int) -> None:
        self._world_size = world_size
        # Each loader, by the object that tracks its position. That object may refer to the loader
        # only weakly, so this dict keeps the loader alive even if the script replaces it.
        self._loaders: dict[LoaderPosition, Any] = {}
        self._sources: list[LoaderPosition] = []
        self._was_between_epochs: list[bool] = []
        self.is_ignored = False
        self._epoch_ends_in_a_row = 0
        # Whether the script has read ``run.should_stop`` since the newest step, and before it.
        self._should_stop_was_called = False
        self._script_asks_each_step = False
        # Whether to count the epochs of ``Batches.forever`` too, whose loop runs on across epochs.
        self.includes_endless = False

    def follow(self, parts: Mapping[str, Any]) -> None:
        """Watch the loaders among the first parts that have any."""
        if self._loaders:
            return
        self._loaders = _index_by_position(parts)
        # Only the epochs that end at the same step on all ranks count, so that all ranks delay
        # the same snapshots.
        self._sources = [
            each for each in self._loaders if each.has_common_epoch_ends(self._world_size)
        ]
        self._was_between_epochs = self._read_between_epochs()

    @property
    def is_now(self) -> bool:
        """Whether the newest step has ended an epoch, so that its snapshot should be delayed."""
        return not self.is_ignored and 0 < self._epoch_ends_in_a_row <= MAX_DELAYED_STEPS

    def can_delay(self) -> bool:
        """Return whether the step that is finishing began or ends inside an epoch.

        Otherwise no step is safer than another.
        """
        return not all(self._was_between_epochs) or not all(self._read_between_epochs())

    def began_with_empty_pass(self) -> bool:
        return any(position.began_with_empty_pass() for position in self._loaders)

    def step_finished(self) -> None:
        """Note whether this step has ended an epoch, and whether the script asked about a stop."""
        before = self._was_between_epochs
        self._was_between_epochs = self._read_between_epochs()
        # Skip a loader that was between epochs before this step too. It is validation data, or has
        # epochs of one step.
        ended_sources = [
            source
            for source, was_between, is_between in zip(
                self._sources, before, self._was_between_epochs, strict=True
            )
            if is_between and not was_between
        ]
        has_ended_epoch = any(
            self.includes_endless or not source.is_endless() for source in ended_sources
        )
        self._epoch_ends_in_a_row = self._epoch_ends_in_a_row + 1 if has_ended_epoch else 0
        # A stop may be delayed by a step only if the script will ask again. We expect that if it
        # has read ``run.should_stop`` since the previous step.
        self._script_asks_each_step = self._should_stop_was_called
        self._should_stop_was_called = False

    def delays_stop(self) -> bool:
        """Return whether a stop should wait for the next step. Call it whenever the script asks.

        The last step of an epoch gets no snapshot, so we prefer to stop one step later. But a
        script that asks only between epochs would then never stop. Such a script stops now, without
        a snapshot of this step.
        """
        self._should_stop_was_called = True
        return self.is_now and self._script_asks_each_step

    def _read_between_epochs(self) -> list[bool]:
        return [source.is_between_epochs() for source in self._sources]


def _index_by_position(parts: Mapping[str, Any]) -> dict[LoaderPosition, Any]:
    """Return the loaders among the parts, each under its position."""
    pairs = ((find_loader_position(part), part) for part in parts.values())
    return {position: part for position, part in pairs if position is not None}
