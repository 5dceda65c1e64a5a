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

BEAT_S = 0.5  # between two renewals, and between two looks of one that waits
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
    """The lease as last read, and since when it has not changed, in seconds of the watcher's
    monotonic clock.
    """

    lease: LeaderLease
    since: float


def observe_lease(
    before: LeaseObservation | None, lease: LeaderLease, now: float
) -> LeaseObservation:
    """Update the watch with a ``lease`` that was read at ``now``."""
    still = before is not None and (before.lease.fence, before.lease.beats) == (
        lease.fence,
        lease.beats,
    )
    return LeaseObservation(lease, before.since if before is not None and still else now)


def can_take_lease(watched: LeaseObservation, cluster: str, now: float) -> bool:
    """Return whether a server of ``cluster`` may take the lease: it was released or has expired,
    and no jobs run in another cluster.
    """
    lease = watched.lease
    return not is_foreign_lease(lease, cluster) and (
        lease.holder is None or now - watched.since >= LEASE_S
    )


def is_foreign_lease(lease: LeaderLease, cluster: str) -> bool:
    """Return whether jobs may run in another cluster, where a server of ``cluster`` cannot see
    them.
    """
    return lease.cluster not in (None, cluster)
