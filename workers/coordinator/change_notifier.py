"""Notifies the server of important changes without waiting for its next poll."""

from __future__ import annotations

import asyncio

from workers.policy.model.group import Group
from workers.policy.model.group_phase import describe_phase


class ChangeNotifier:
    """Counts changes of phase, generation, incidents and nodes."""

    def __init__(self) -> None:
        self.count = 0
        self._known: tuple[object, ...] = ()
        self._more = asyncio.Event()

    def look(self, group: Group) -> None:
        recovered = sum(i.recovered_at is not None for i in group.history.incidents)
        known = (
            describe_phase(group)[0],
            group.generation.number,
            len(group.history.incidents),
            recovered,
            group.membership,
        )
        if known != self._known:
            self._known = known
            self.count += 1
            self._more.set()
            self._more = asyncio.Event()

    async def after(self, seen: int) -> int:
        while self.count <= seen:
            await self._more.wait()
        return self.count
