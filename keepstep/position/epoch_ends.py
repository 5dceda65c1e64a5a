"""Keeps snapshots away from the last step of an epoch.

A restart from that step would begin with the next epoch, and skip whatever the script does in between. So that snapshot is taken one step
later. A failure in between repeats the last batch, and everything that follows it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from keepstep.frameworks.arrays import is_a
from keepstep.position.sources import BATCHES, DISPATCHER, LOADER, can_follow, position_of, progress_of

LONGEST_DELAY = 4  # steps in a row; with several tiny sources, each step may end an epoch


class EpochEnds:
    """Follows the data among the parts. ``is_now``: the newest step has ended an epoch."""

    def __init__(self, parts: Mapping[str, Any], world_size: int) -> None:
        followed = [part for part in parts.values() if not is_a(part, LOADER) or can_follow(part)]
        self._loaders = [part for part in followed if is_a(part, LOADER)]
        self._sources = [part for part in followed if _has_common_ends(part, world_size)]
        self._was_between = [*map(_is_between_epochs, self._sources)]
        self._ends_in_a_row = 0
        self._was_asked = False  # for ``should_stop``, since the newest step
        self._asks_each_step = False
        self.includes_endless = False  # ``Batches.forever``, whose loop does not end with an epoch

    @property
    def is_now(self) -> bool:
        return 0 < self._ends_in_a_row <= LONGEST_DELAY

    def can_delay(self) -> bool:
        """Return whether the step that is finishing began or ends inside an epoch. Otherwise no step is safer than another."""
        return not all(self._was_between) or not all(map(_is_between_epochs, self._sources))

    def began_with_empty_pass(self) -> bool:
        return any(progress_of(loader)[0].began_at_end for loader in self._loaders)

    def step_finished(self) -> None:
        before = self._was_between
        self._was_between = [*map(_is_between_epochs, self._sources)]
        # Validation data, and an epoch of one step, go from one end to the next.
        ended = [source for source, old, now in zip(self._sources, before, self._was_between, strict=True) if now and not old]
        is_end = any(self.includes_endless or not (is_a(source, BATCHES) and source.is_endless) for source in ended)
        self._ends_in_a_row = self._ends_in_a_row + 1 if is_end else 0
        self._asks_each_step = self._was_asked
        self._was_asked = False

    def delays_stop(self) -> bool:
        """Return whether a stop should wait for the next step. Call it whenever the script asks.

        A script that asks only between epochs would never stop. It stops without a snapshot of this step."""
        self._was_asked = True
        return self.is_now and self._asks_each_step


def _has_common_ends(part: Any, world_size: int) -> bool:
    """Whether it is data whose epochs end at the same step on all ranks."""
    if position_of(part):
        return world_size == 1 or is_a(part, DISPATCHER) or _length(part) is not None
    if is_a(part, LOADER):
        return _length(part) is not None and (world_size == 1 or is_a(part.sampler, "torch.utils.data.DistributedSampler"))
    return is_a(part, BATCHES)


def _length(source: Any) -> int | None:
    try:
        return len(source)
    except (TypeError, NotImplementedError):
        return None


def _is_between_epochs(source: Any) -> bool:
    if position := position_of(source):
        return bool(position.is_between_epochs())
    if is_a(source, BATCHES):
        return not source.state_dict()["sample"]
    if source.next_iter_state is not None:  # it has not applied its restored position yet
        return False
    return progress_of(source)[1] in (0, len(source))
