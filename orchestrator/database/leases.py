"""A server's right to manage the jobs of a database.

A server takes the lease once, at its start, and gets a higher fence than any server before it. The
database and the coordinators refuse lower fences. So a stale server can do no harm, even if the
lock in ``server_lock.py`` has failed to keep a second server out.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from sqlalchemy import Connection, Engine, exists, select, update

from keepstep.client.errors import SettingsError
from orchestrator.database.engine import read_transaction, write_transaction
from orchestrator.database.tables import ATTEMPTS, META
from orchestrator.errors import LeaseLost
from orchestrator.jobs.model.states import AttemptState

_log = logging.getLogger(__name__)
_IS_FENCE = META.c.key == "fence"
_IS_CLUSTER = META.c.key == "cluster"  # the Ray cluster of the newest server; "": none
_FENCE = select(META.c.value).where(_IS_FENCE)
_CLUSTER = select(META.c.value).where(_IS_CLUSTER)
_HAS_LIVE_ATTEMPTS = select(exists().where(ATTEMPTS.c.state != AttemptState.ENDED.value))


class ServerLease:
    """The lease of this process. ``on_lost`` is called once, when a newer server has taken over."""

    def __init__(self, engine: Engine, fence: int, on_lost: Callable[[], None]) -> None:
        self._engine = engine
        self._on_lost = on_lost
        self.fence = fence
        self.is_lost = False

    def require(self) -> int:
        """Return the fence if it is still the newest. Raises LeaseLost, Unavailable."""
        with read_transaction(self._engine) as connection:
            _require_newest(self.fence, int(connection.scalars(_FENCE).one()))
        return self.fence

    def give_up(self, error: LeaseLost) -> None:
        """Record that the database or a coordinator has refused the fence."""
        if not self.is_lost:
            self.is_lost = True
            _log.error("this server stops: %s", error)
            self._on_lost()


def take_lease(
    engine: Engine, cluster: str, on_lost: Callable[[], None] = lambda: None
) -> ServerLease:
    """Take the lease for a server of the Ray cluster ``cluster``.

    Raises SettingsError if jobs may run in another cluster, Unavailable.
    """
    with write_transaction(engine) as connection:
        previous = int(connection.scalars(_FENCE.with_for_update()).one())
        _refuse_other_cluster(connection, cluster)
        # A restored backup has an old fence. The time is above all that coordinators have seen.
        fence = max(previous + 1, time.time_ns() // 1_000_000)
        connection.execute(update(META).where(_IS_FENCE).values(value=str(fence)))
        connection.execute(update(META).where(_IS_CLUSTER).values(value=cluster))
    return ServerLease(engine, fence, on_lost)


def guard_lease(connection: Connection, fence: int) -> None:
    """Keep other servers from taking the lease until the transaction ends.

    Raises LeaseLost if ``fence`` is no longer the newest.
    """
    _require_newest(fence, int(connection.scalars(_FENCE.with_for_update(read=True)).one()))


def _require_newest(fence: int, newest: int) -> None:
    if newest != fence:
        raise LeaseLost(f"another server took over: its fence is {newest}, and ours was {fence}")


def read_cluster(engine: Engine) -> str:
    """Return the name of the Ray cluster in which jobs may run; empty if there is none."""
    with read_transaction(engine) as connection:
        return str(connection.scalars(_CLUSTER).one())


def forget_cluster(engine: Engine) -> None:
    """Record that the cluster is gone, so that a server of another one may restart its jobs."""
    with write_transaction(engine) as connection:
        connection.execute(update(META).where(_IS_CLUSTER).values(value=""))


def require_same_cluster(engine: Engine, cluster: str) -> None:
    """Raise SettingsError if jobs may run in another Ray cluster than ``cluster``."""
    with read_transaction(engine) as connection:
        _refuse_other_cluster(connection, cluster)


def _refuse_other_cluster(connection: Connection, cluster: str) -> None:
    previous = connection.scalars(_CLUSTER).one()
    if previous not in ("", cluster) and connection.scalar(_HAS_LIVE_ATTEMPTS):
        raise SettingsError(
            f"jobs of this database run in the cluster {previous}; "
            f"a server for {cluster} would start them a second time. "
            "Set KEEPSTEP_RAY_ADDRESS to its previous value, "
            "or end the jobs first (`keepstep down` ends an embedded cluster). "
            "If that cluster is gone for good, run `keepstep db release`",
            field="ray_address",
        )
