"""The reconciler's lease: one row that says which server leads.

``guard_lease`` checks the lease inside a transaction. No server can take the lease until that
transaction ends; renewals still work.

The ``fence`` grows with each new leader, so that writes of an earlier one can be refused. ``beats``
grows with each renewal, which shows other servers that the holder lives. ``cluster`` names the Ray
cluster in which jobs may run, and ``passed_at`` is when the leader last finished a pass.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from sqlalchemy import URL, Connection, Engine, case, exists, null, select, update

from keepstep.client.errors import SettingsError
from orchestrator.adapters.db.engine import read_transaction, sqlite_path, write_transaction
from orchestrator.adapters.db.tables import ATTEMPTS, LEASES
from orchestrator.core.lease import LeaderLease
from orchestrator.core.model.states import AttemptState
from orchestrator.errors import LeaseLost
from workers.system.private_files import lock_file

RECONCILER = "reconciler"
_IS_LEASE = LEASES.c.name == RECONCILER
_UNENDED_STATES = sorted(state.value for state in AttemptState if state is not AttemptState.ENDED)
_LEASE = select(
    LEASES.c.fence, LEASES.c.holder, LEASES.c.cluster, LEASES.c.beats, LEASES.c.passed_at
).where(_IS_LEASE)
_LOCK_FENCE = select(LEASES.c.fence).where(_IS_LEASE).with_for_update(read=True, key_share=True)


class SqlLeases:
    """Stores the leader's lease. Implements orchestrator.ports.LeaseStore."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def lease(self) -> LeaderLease:
        with read_transaction(self._engine) as connection:
            return LeaderLease(*connection.execute(_LEASE).one())

    def take(self, known: LeaderLease, holder: str, cluster: str) -> LeaderLease | None:
        """Take the lease with the next fence.

        None if it has changed since it was read as ``known``.
        """
        taken = replace(
            known,
            fence=known.fence + 1,
            holder=holder,
            cluster=cluster,
            beats=known.beats + 1,
            passed_at=None,
        )
        return taken if self._compare_and_swap(known, taken) else None

    def renew(self, lease: LeaderLease, passed_at: float | None) -> LeaderLease | None:
        """Return the renewed lease. None if another server took it."""
        renewed = replace(lease, beats=lease.beats + 1, passed_at=passed_at)
        return renewed if self._compare_and_swap(lease, renewed, any_beat=True) else None

    def release(self, fence: int, *, cluster_gone: bool = False) -> None:
        """Give up the lease, unless another server has taken it.

        While attempts have not ended, the lease keeps naming their Ray cluster, so that no server
        of another cluster starts those jobs again. ``cluster_gone`` clears the name in any case.
        """
        may_run = exists().where(ATTEMPTS.c.state.in_(_UNENDED_STATES))
        cluster = null() if cluster_gone else case((may_run, LEASES.c.cluster), else_=null())
        released = {"holder": None, "cluster": cluster, "beats": LEASES.c.beats + 1}
        with write_transaction(self._engine) as connection:
            connection.execute(
                update(LEASES).where(_IS_LEASE, LEASES.c.fence == fence).values(released)
            )

    def reset(self, at_least: int) -> int:
        """Free the lease of a database that was restored from a backup and that no server uses.

        Raise the fence to ``at_least``, and return it. Coordinators may have seen a higher fence
        than the backup has, and refuse a lower one. The lease keeps naming its Ray cluster.
        """
        fence = max(self.lease().fence, at_least)
        with write_transaction(self._engine) as connection:
            connection.execute(
                update(LEASES).where(_IS_LEASE).values(fence=fence, holder=None, passed_at=None)
            )
        return fence

    def _compare_and_swap(
        self, before: LeaderLease, after: LeaderLease, *, any_beat: bool = False
    ) -> bool:
        """Write ``after`` if the stored lease still is ``before``, and return whether it was.

        ``any_beat``: compare only the fence, not the number of beats.
        """
        unchanged = [_IS_LEASE, LEASES.c.fence == before.fence]
        if not any_beat:
            unchanged.append(LEASES.c.beats == before.beats)
        values = {
            "holder": after.holder,
            "cluster": after.cluster,
            "beats": after.beats,
            "passed_at": after.passed_at,
        }
        # Assign the fence only if it changes. PostgreSQL locks a key column for any assignment, so
        # a renewal would wait for each transaction that has called ``guard_lease``.
        if after.fence != before.fence:
            values["fence"] = after.fence
        with write_transaction(self._engine) as connection:
            return connection.execute(update(LEASES).where(*unchanged).values(values)).rowcount == 1


def guard_lease(connection: Connection, fence: int) -> None:
    """Keep other servers from taking the lease until the transaction ends.

    Raises LeaseLost if ``fence`` is no longer the newest.
    """
    newest = connection.execute(_LOCK_FENCE).scalar_one()
    if newest != fence:
        raise LeaseLost(
            f"another server took over: its lease is {newest}, this server's was {fence}"
        )


class DatabaseInUseError(SettingsError):
    """Another server uses this SQLite file."""


@contextmanager
def lock_sqlite_file(url: str | URL) -> Iterator[bool]:
    """Reserve a SQLite file for this server and yield True; yield False for other databases.

    Raises DatabaseInUseError if it is in use.
    """
    path = sqlite_path(url)
    if path is None:
        yield False
        return
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    # Lock a separate file: closing any descriptor of the database would drop SQLite's own locks.
    with lock_file(path.with_name(f"{path.name}.lock")) as locked:
        if not locked:
            raise DatabaseInUseError(
                f"database_url: another server already uses {path}, and SQLite supports only one; "
                "to run several servers, set KEEPSTEP_DATABASE_URL to a PostgreSQL database"
            )
        yield True
