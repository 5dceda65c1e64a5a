"""Keeps snapshots away from the last step of an epoch.

A restart from that step would begin with the next epoch, and skip whatever the script does in
between. So that snapshot is taken one step later. A failure in between repeats the last batch, and
everything that follows it.
"""

from __future__ import annotations

from keepstep.dataloading.position import LoaderPosition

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
