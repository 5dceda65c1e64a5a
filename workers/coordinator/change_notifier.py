"""Notifies the server of important changes without waiting for its next poll."""

from __future__ import annotations

import asyncio

from workers.policy.model.group import Group
from workers.policy.model.group_phase import describe_phase


class ChangeNotifier:
    """Counts changes of phase, generation, incidents and nodes."""

    def __init__(self) -> None:
        self.count = 0
        self._summary: tuple[object, ...] = ()
        self._changed = asyncio.Event()

    def notify_if_changed(self, group: Group) -> None:
        """Wake the waiting calls if the group has an important change."""
        recovered = [
            incident for incident in group.history.incidents if incident.recovered_at is not None
        ]
        phase, _ = describe_phase(group)
        summary = (
            phase,
            group.generation.number,
            len(group.history.incidents),
            len(recovered),
            group.membership,
        )
        if summary != self._summary:
            self._summary = summary
            self.count += 1
            # Wake the calls that wait now. Later calls wait on a new event, for the next change.
            self._changed.set()
            self._changed = asyncio.Event()

    async def wait_for_change(self, last_count: int) -> int:
        """Wait until more than ``last_count`` changes have happened, and return their number."""
        while self.count <= last_count:
            await self._changed.wait()
        return self.count
