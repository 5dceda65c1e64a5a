"""The real lease, with a database that is away now and then."""

from __future__ import annotations

from typing import Any

from sqlalchemy import Engine

from orchestrator.adapters.db.repositories.leases import SqlLeases
from orchestrator.core.lease import LeaderLease
from orchestrator.errors import Unavailable
from orchestrator.loop.leadership import LeaderElector
from tests.simulation.clock import Dice


class DicedLeases(SqlLeases):
    def __init__(self, engine: Engine, dice: Dice) -> None:
        super().__init__(engine)
        self._dice = dice

    def renew(self, lease: LeaderLease, passed_at: float | None) -> LeaderLease | None:
        if self._dice.fault(0.05):
            raise Unavailable("database is away")
        renewed = super().renew(lease, passed_at)
        if self._dice.fault(0.02):
            raise Unavailable("renewed, but the answer was lost")
        return renewed


def leading(leases: Any, wake: Any) -> LeaderElector:
    """A server that leads forever, for tests of what a leader does."""
    lease = LeaderElector(leases, "test", "cluster", wake, sole=True)
    lease.beat()
    return lease
