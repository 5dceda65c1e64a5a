"""Keeps a second server off a database: a file lock for SQLite, an advisory lock for PostgreSQL.

Both end with their process. An outage of PostgreSQL frees its lock too, so safety comes from the
fence in ``leases.py``.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from sqlalchemy import Connection, Engine, text

from keepstep.client.errors import SettingsError
from orchestrator.database.engine import open_engine, sqlite_path, translate_errors
from orchestrator.errors import Unavailable
from workers.system.background import background_loop
from workers.system.private_files import lock_file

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
