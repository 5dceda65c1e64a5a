"""The health of the server itself, for probes and Prometheus."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from orchestrator.clock import WallClock
from orchestrator.database.engine import FAILURES
from orchestrator.jobs.loop.reconciler import Reconciler, ReconcilerStats
from orchestrator.jobs.store.sql_store import SqlStore


@dataclass(frozen=True)
class ServerHealth:
    """It reveals nothing about jobs or nodes, so it needs no principal.

    ``cluster_problem``: why the server is not connected to Ray; None: it is.
    """

    _store: SqlStore
    _reconciler: Reconciler
    _clock: WallClock
    cluster_problem: Callable[[], str | None]

    def work(self) -> ReconcilerStats:
        return self._reconciler.work

    def pass_age_s(self) -> float | None:
        """Return the seconds since the reconciler's last complete pass, or None before one."""
        passed_at = self._reconciler.last_pass_at
        return None if passed_at is None else max(0.0, self._clock.now() - passed_at)

    def database_writable(self) -> bool:
        """Return whether the database accepts writes. Raises Unavailable if it does not respond."""
        self._store.ping()
        return self._store.writable()

    def database_failures(self) -> int:
        """Return how many of this process's transactions found the database unavailable."""
        return FAILURES["unavailable"]
