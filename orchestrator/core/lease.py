"""Rules of the lease that makes one reconciler the leader. PURE.

Invariants
- Clocks of different machines are never compared. A lease has expired when its heartbeat count
  stands still for ``LEASE_S`` by the watcher's monotonic clock. A leader stops acting earlier,
  after ``HOLD_S``.
- Each new leader gets a higher fencing token. The database and the coordinators refuse lower ones,
  so safety does not depend on time.
- A server of another cluster cannot lead while jobs may run in the old one: it would not see them,
  and would start them a second time.
"""

from __future__ import annotations

from dataclasses import dataclass

BEAT_S = 0.5  # how often the leader renews the lease, and a waiting server reads it
HOLD_S = 2.0  # a leader that could not renew its lease for this long stops acting until it can
LEASE_S = 3.0  # without a heartbeat for this long, the leader is considered gone


@dataclass(frozen=True)
class LeaderLease:
    """The database row that all servers share.

    ``fence``: fencing token; ``holder``: the leader, if any; ``cluster``: the Ray cluster in which
    jobs may run, None if none do; ``beats``: heartbeat count; ``passed_at``: end of the newest
    control loop pass, Unix seconds.
    """

    fence: int
    holder: str | None
    cluster: str | None
    beats: int
    passed_at: float | None


@dataclass(frozen=True)
class LeaseObservation:
    """The lease as last read, and since when it has not changed."""

    lease: LeaderLease
    since: float  # seconds of the watcher's monotonic clock


def observe_lease(
    previous: LeaseObservation | None, lease: LeaderLease, now: float
) -> LeaseObservation:
    """Record a ``lease`` that was read at ``now``. A new leader or heartbeat restarts the clock."""
    # ``fence`` is the leader's fencing token, and ``beats`` its count of heartbeats.
    if (
        previous is None
        or previous.lease.fence != lease.fence
        or previous.lease.beats != lease.beats
    ):
        return LeaseObservation(lease, since=now)
    return LeaseObservation(lease, since=previous.since)


def can_take_lease(watched: LeaseObservation, cluster: str, now: float) -> bool:
    """Return whether a server of ``cluster`` may take the lease."""
    if is_foreign_lease(watched.lease, cluster):
        return False
    is_released = watched.lease.holder is None
    has_expired = now - watched.since >= LEASE_S
    return is_released or has_expired


def is_foreign_lease(lease: LeaderLease, cluster: str) -> bool:
    """Return whether jobs may run in another cluster, unseen by a server of ``cluster``."""
    return lease.cluster not in (None, cluster)
