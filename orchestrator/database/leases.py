"""Lets only one server manage the jobs of a database, by a lock and a lease.

The lock keeps a second server out: a file lock for SQLite, an advisory lock for PostgreSQL. Both
end with their process. But an outage of PostgreSQL frees its lock too.

So safety comes from the lease. A server takes it once, at its start, and gets a higher fence than
any server before it. The database and the coordinators refuse lower fences, so a stale server can
do no harm.
"""

import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from sqlalchemy import Connection, Engine, exists, select, text, update

from keepstep.client.errors import SettingsError
from orchestrator.database.engine import (
    open_engine,
    read_transaction,
    sqlite_path,
    translate_errors,
    write_transaction,
)
from orchestrator.database.tables import ATTEMPTS, META
from orchestrator.errors import LeaseLost, Unavailable
from orchestrator.jobs.model.states import AttemptState
from workers.system.background import background_loop
from workers.system.private_files import lock_file

_log = logging.getLogger(__name__)

LOCK_WAIT_S = 30.0  # for a server that is stopping, or whose machine has died
RETRY_S = 1.0
_KEY = 0x6B656571  # arbitrary
# With these, PostgreSQL frees the lock of a dead machine within 20 s instead of two hours.
_KEEPALIVES = text(
    "SET tcp_keepalives_idle = 5; SET tcp_keepalives_interval = 5; "
    "SET tcp_keepalives_count = 3; SET tcp_user_timeout = 20000"
)
_IN_USE = (
    "another server already uses this database, and only one may run. "
    "Stop it with `keepstep down` on its machine, and try again"
)


@contextmanager
def lock_database(url: str) -> Iterator[None]:
    """Reserve a database until the context ends.

    Raises SettingsError if another server uses it or the URL is invalid, Unavailable.
    """
    path = sqlite_path(url)
    if path is None:
        with _lock_postgresql(url):
            yield
        return
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    # Lock a separate file: closing any descriptor of the database would drop SQLite's own locks.
    with lock_file(path.with_name(f"{path.name}.lock")) as is_locked:
        if not is_locked:
            raise SettingsError(_IN_USE, field="database_url")
        yield


@contextmanager
def _lock_postgresql(url: str) -> Iterator[None]:
    try:
        engine = open_engine(url)
    except ValueError as error:
        raise SettingsError(str(error)) from error
    if engine.dialect.name != "postgresql":
        raise SettingsError(
            "a database in memory would lose all jobs; name a file", field="database_url"
        )
    lock = _AdvisoryLock(engine)
    deadline = time.monotonic() + LOCK_WAIT_S
    try:
        while not lock.try_acquire():
            if time.monotonic() > deadline:
                raise SettingsError(_IN_USE, field="database_url")
            time.sleep(RETRY_S)
        with background_loop("database-lock", lock.keep, lock.stopping.set, RETRY_S):
            yield
    finally:
        lock.release()


class _AdvisoryLock:
    """PostgreSQL's lock, on a connection of its own."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine.execution_options(isolation_level="AUTOCOMMIT")
        self._holder: Connection | None = None
        self.stopping = threading.Event()

    def try_acquire(self) -> bool:
        """Return whether we hold the lock, and take it if it is free. Raises Unavailable."""
        try:
            with translate_errors():
                if self._holder is not None:
                    self._holder.execute(text("SELECT 1"))
                    return True
                self._holder = self._engine.connect()
                self._holder.execute(_KEEPALIVES)
                if self._holder.scalar(text(f"SELECT pg_try_advisory_lock({_KEY})")):
                    return True
        except Unavailable:
            self.release()
            raise
        self.release()
        return False

    def keep(self) -> None:
        """Take the lock again after each outage, until ``stopping`` is set."""
        while not self.stopping.wait(RETRY_S):
            with suppress(Unavailable):
                self.try_acquire()

    def release(self) -> None:
        holder = self._holder
        self._holder = None
        if holder is not None:
            holder.invalidate()  # ``close`` alone would leave the session open in the pool
            holder.close()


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
