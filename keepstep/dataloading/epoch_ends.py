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

LONGEST_DELAY = 4  # steps in a row; with several tiny sources, each step may end an epoch


class EpochEndTracker:
    """Notices when the data among the parts ends an epoch.

    ``is_now``: the newest step has ended one.
    """

    def __init__(self, parts: Mapping[str, Any], world_size: int) -> None:
        # This keeps a replaced loader alive, because its position may hold it only weakly.
        self._loaders = _index_by_position(parts)
        self._sources = [each for each in self._loaders if each.has_common_ends(world_size)]
        self._was_between = self._read_between_epochs()
        self._ends_in_a_row = 0
        self._was_asked = False  # for ``should_stop``, since the newest step
        self._asks_each_step = False
        self.includes_endless = False  # ``Batches.forever``, whose loop does not end with an epoch

    @property
    def is_now(self) -> bool:
        return 0 < self._ends_in_a_row <= LONGEST_DELAY

    def can_delay(self) -> bool:
        """Return whether the step that is finishing began or ends inside an epoch.

        Otherwise no step is safer than another.
        """
        return not all(self._was_between) or not all(self._read_between_epochs())

    def began_with_empty_pass(self) -> bool:
        return any(position.began_with_empty_pass() for position in self._loaders)

    def step_finished(self) -> None:
        before = self._was_between
        self._was_between = self._read_between_epochs()
        # Validation data, and an epoch of one step, go from one end to the next.
        ended = [
            source
            for source, old, now in zip(self._sources, before, self._was_between, strict=True)
            if now and not old
        ]
        is_end = any(self.includes_endless or not source.is_endless() for source in ended)
        self._ends_in_a_row = self._ends_in_a_row + 1 if is_end else 0
        self._asks_each_step = self._was_asked
        self._was_asked = False

    def delays_stop(self) -> bool:
        """Return whether a stop should wait for the next step. Call it whenever the script asks.

        A script that asks only between epochs would never stop. It stops without a snapshot of this
        step.
        """
        self._was_asked = True
        return self.is_now and self._asks_each_step

    def _read_between_epochs(self) -> list[bool]:
        return [source.is_between_epochs() for source in self._sources]


def _index_by_position(parts: Mapping[str, Any]) -> dict[LoaderPosition, Any]:
    """Return the loaders among the parts, each under its position."""
    pairs = ((find_loader_position(part), part) for part in parts.values())
    return {position: part for position, part in pairs if position is not None}
