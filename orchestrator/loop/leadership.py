"""Takes and renews the lease that makes this server the leader.

The fence is the lease's number, which grows with each new leader. The database and the coordinators
refuse an older one.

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
        self._is_sole_server = sole
        self._monotonic = monotonic
        self._held_lease: LeaderLease | None = None
        self._renewed_at = 0.0
        # While this server does not lead: the lease as last read, and since when it is unchanged.
        self._observation: LeaseObservation | None = None
        # When the running reconciler pass began, and when the last complete one ended.
        self._pass_began: float | None = None
        self._last_pass_at: float | None = None
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self.leases_lost = 0  # how often another server took over

    @property
    def fence(self) -> int | None:
        """This server's fencing token; None: it does not lead."""
        lease = self._held_lease
        if lease is None:
            return None
        is_valid = self._is_sole_server or self._monotonic() - self._renewed_at < HOLD_S
        return lease.fence if is_valid else None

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
        self._last_pass_at = at

    def drop(self, fence: int) -> None:
        """Stop leading, because a fence was refused: another server took over."""
        lease = self._held_lease
        if lease is not None and lease.fence == fence:
            self._held_lease = None
            self._observation = None
            self.leases_lost += 1
            _log.warning("another server took over, so lease %d of this server has ended", fence)

    def beat(self) -> None:
        """Renew the lease, or take it if it is free. Raises Unavailable."""
        lease = self._held_lease
        began = self._monotonic()
        if lease is None:
            self._take_if_free(began)
            return
        # A sole server needs no renewal. A server whose reconciler pass is stuck lets its lease
        # expire, so that another server can take over.
        if self._is_sole_server or self._is_pass_stuck(began):
            return
        # The lease also records when the leader's last reconciler pass ended.
        renewed = self._leases.renew(lease, self._last_pass_at)
        if renewed is None:
            self.drop(lease.fence)
            return
        # After a long gap, such as a database outage, the reconciler has stopped acting. Wake it.
        had_expired = self.fence is None
        self._held_lease = renewed
        self._renewed_at = began
        if had_expired:
            self._wake.set()

    def _take_if_free(self, now: float) -> None:
        """Take the lease if it was released, or has gone without a renewal for long enough.

        We measure that time on our own clock, from when we first saw the lease's latest renewal. So
        the servers' clocks need not agree. A sole server takes the lease at once.
        """
        self._observation = observe_lease(self._observation, self._leases.lease(), now)
        if not (self._is_sole_server or can_take_lease(self._observation, self._cluster, now)):
            return
        taken = self._leases.take(self._observation.lease, self._holder, self._cluster)
        if taken is not None:
            # The reconciler has completed no pass under this new lease.
            self._last_pass_at = None
            self._held_lease = taken
            self._renewed_at = now
            self._observation = None
            _log.info("this server is now the leader, with lease %d", taken.fence)
            self._wake.set()

    def _is_pass_stuck(self, now: float) -> bool:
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
        lease = self._held_lease
        self._held_lease = None
        if lease is not None:
            try:
                self._leases.release(lease.fence)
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
