"""Records how many GPUs the cluster has, and how many of them no job holds."""

from __future__ import annotations

from orchestrator.core.ledger.idle import Capacity, Hours, Labels, count_gpus, extended
from orchestrator.core.model import World
from orchestrator.ports import NodeStore

LOOK_S, SAVE_S = 1.0, 60.0


class CapacityMeter:
    """Records how many GPUs the cluster has, and how many of them no job holds.

    Collects in memory, and saves every ``SAVE_S``. What a server had not saved when it stopped
    is unknown time."""

    def __init__(self, store: NodeStore) -> None:
        self._store = store
        self._fence: int | None = None
        self._gpus: dict[Labels, Capacity] = {}
        self._unsaved: Hours = {}
        self._looked_at = self._saved_at = 0.0

    def look(self, world: World, fence: int, now: float) -> None:
        """Raises LeaseLost, Unavailable."""
        if fence != self._fence:  # another server may have recorded the time since the last look
            self._fence, self._gpus, self._saved_at = fence, {}, now
        elif abs(now - self._looked_at) < LOOK_S:
            return
        self._unsaved = extended(self._unsaved, self._gpus, self._looked_at, now)
        self._gpus, self._looked_at = count_gpus(world.nodes or (), world.attempts.values()), now
        if self._unsaved and abs(now - self._saved_at) >= SAVE_S:
            hours, self._unsaved, self._saved_at = self._unsaved, {}, now  # no second try: a write that failed may have been committed
            self._store.add_capacity(hours, fence)
