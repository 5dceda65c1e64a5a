"""Follows the position of each loader among the parts of one training."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any

from keepstep.dataloading.epoch_ends import EpochEndTracker
from keepstep.dataloading.sources import ACCELERATE_LOADERS, BatchTrackerGroup, find_loader_position
from keepstep.state.arrays import isinstance_by_name

PREFETCHING = "prefetching"  # a snapshot holds ``DataPositions.state_dict`` under this name


class DataPositions:
    """The loaders of one training. Create it before loading the parts, and then call ``follow``.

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
        self._trackers = BatchTrackerGroup(warn)
        self.epoch_ends = EpochEndTracker(world_size)
        for part in parts.values():
            if isinstance_by_name(part, *ACCELERATE_LOADERS) and not find_loader_position(part):
                from keepstep.frameworks.pytorch.loaders.accelerate_loader import PreparedPosition
                from keepstep.frameworks.pytorch.loaders.replay import DataPosition

                PreparedPosition(part, DataPosition(warn, device, replaying))

    def follow(self, parts: Mapping[str, Any]) -> None:
        """Follow the loaders among the loaded parts. Call it again if a part is replaced."""
        self._trackers.follow(parts)
        self.epoch_ends.follow(parts)

    @property
    def is_epoch_end_pending(self) -> bool:
        """Whether the newest step has ended an epoch, so that a snapshot should wait."""
        return self.epoch_ends.is_now

    def ignore_epoch_ends(self) -> None:
        self.epoch_ends.is_ignored = True

    def step_finished(self) -> None:
        """Call it after the parts' own ``step_finished``, which may move a position."""
        self._trackers.step_finished()
        self.epoch_ends.step_finished()

    def changed_since_step(self) -> bool:
        return self._trackers.changed_since_step()

    def state_dict(self) -> dict[str, Any]:
        """Return what a restart needs beside the positions, which the parts save themselves.

        It may differ between two runs that train alike.
        """
        return self._trackers.state()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._trackers.resume(state)
