"""Takes and renews the lease that makes this server the leader.

``fence`` is None unless the lease was renewed within ``HOLD_S``, counted from before the renewal
was sent. So a server that was suspended wakes up without a fence and cannot act.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from orchestrator.core.lease import (
    BEAT_S,
    HOLD_S,
    LeaderLease,
    LeaseObservation,
    can_take_lease,
    observe_lease,
)
from orchestrator.errors import LeaseLost, Unavailable
from orchestrator.ports import LeaseStore
from workers.system.clock import seconds_since_boot

_log = logging.getLogger(__name__)
# A server with a longer reconciler pass stops renewing, so that a working server can take over.
STUCK_S = 60.0


class LeaderElector:
    """Competes for the lease, and says whether this server may act."""

    def __init__(
        self,
        leases: LeaseStore,
        holder: str,
        cluster: str,
        wake: threading.Event,
        *,
        sole: bool = False,
        monotonic: Callable[[], float] = seconds_since_boot,
    ) -> None:
        """``holder``: this server's name for people.

        ``wake`` is set when the server may act (again). ``sole``: no other server can use the
        database (SQLite under its lock), so the lease is free and needs no renewal.
        """
        self._leases = leases
        self._holder = holder
        self._cluster = cluster
        self._wake = wake
        self._sole = sole
        self._monotonic = monotonic
        self._mine: LeaderLease | None = None
        self._renewed_at = 0.0
        self._watched: LeaseObservation | None = None
        self._pass_began: float | None = None
        self._passed_at: float | None = None
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self.lost = 0  # how often another server took over

    @property
    def fence(self) -> int | None:
        """This server's fencing token; None: it does not lead."""
        mine = self._mine
        if mine is None:
            return None
        is_valid = self._sole or self._monotonic() - self._renewed_at < HOLD_S
        return mine.fence if is_valid else None

    def require(self) -> int:
        """Return the fencing token. Raises LeaseLost if this server does not lead."""
        fence = self.fence
        if fence is None:
            raise LeaseLost("this server is not the leader")
        return fence

    def pass_begins(self) -> None:
        self._pass_began = self._monotonic()

    def pass_ends(self, at: float | None) -> None:
        """Record that a reconciler pass has ended.

        ``at``: when the last complete pass ended (Unix seconds); None: there was none.
        """
        self._pass_began = None
        self._passed_at = at

    def drop(self, fence: int) -> None:
        """Stop leading, because a fence was refused: another server took over."""
        mine = self._mine
        if mine is not None and mine.fence == fence:
            self._mine = None
            self._watched = None
            self.lost += 1
            _log.warning("another server took over, so lease %d of this server has ended", fence)

    def beat(self) -> None:
        """Renew the lease, or take it if it is free. Raises Unavailable."""
        mine = self._mine
        began = self._monotonic()
        if mine is None:
            self._take(began)
        elif not self._sole and not self._stuck(began):
            renewed = self._leases.renew(mine, self._passed_at)
            if renewed is None:
                self.drop(mine.fence)
            else:
                held = self.fence is not None
                self._mine = renewed
                self._renewed_at = began
                if not held:  # the database was unavailable
                    self._wake.set()

    def _take(self, now: float) -> None:
        self._watched = observe_lease(self._watched, self._leases.lease(), now)
        if not (self._sole or can_take_lease(self._watched, self._cluster, now)):
            return
        taken = self._leases.take(self._watched.lease, self._holder, self._cluster)
        if taken is not None:
            self._passed_at = None
            self._mine = taken
            self._renewed_at = now
            self._watched = None
            _log.info("this server is now the leader, with lease %d", taken.fence)
            self._wake.set()

    def _stuck(self, now: float) -> bool:
        began = self._pass_began
        return began is not None and now - began > STUCK_S

    def start(self) -> None:
        """Take and renew the lease in a thread until ``stop``."""
        self._thread = threading.Thread(target=self._run, name="keepstep-lease", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Release the lease, so that another server can lead at once. Stop the reconciler first."""
        self._stopping.set()
        if self._thread is not None:
            self._thread.join(HOLD_S)
        mine = self._mine
        self._mine = None
        if mine is not None:
            try:
                self._leases.release(mine.fence)
            except Unavailable as error:
                _log.warning(
                    "the lease was not released, so another server can take over only after it "
                    "expires: %s",
                    error,
                )

    def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                self.beat()
            except Unavailable as error:
                _log.warning("the lease cannot be read or renewed: %s", error)
            except Exception:
                _log.exception("renewing the lease failed")
            self._stopping.wait(BEAT_S)
