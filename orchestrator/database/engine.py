"""Connections to SQLite and PostgreSQL that behave the same.

- Waiting for a lock or a dead server ends within ``WAIT_S`` seconds, waiting for a frozen server
  within half a minute.
- Only ``open_engine`` creates a SQLite file. If the file disappears later, transactions fail
  instead of using a new, empty database.
- Only a real write shows that a database accepts writes: reads still work on a full disk and on a
  standby.
"""

import logging
import math
import sqlite3
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote
from weakref import WeakKeyDictionary

from sqlalchemy import URL, Connection, Engine, create_engine, delete, event, insert, make_url, text
from sqlalchemy.exc import ArgumentError, DBAPIError, OperationalError, TimeoutError
from sqlalchemy.pool import StaticPool

from orchestrator.database.tables import META
from orchestrator.errors import Unavailable

_log = logging.getLogger(__name__)

WAIT_S = 10
_MEANWHILE = "; running jobs continue without it"
# SQLSTATE codes of PostgreSQL.
_UNDEFINED_TABLE = "42P01"
_READ_ONLY = "25006"
_SQLITE_OUTAGES = frozenset(
    {
        sqlite3.SQLITE_BUSY,
        sqlite3.SQLITE_LOCKED,
        sqlite3.SQLITE_CANTOPEN,
        sqlite3.SQLITE_PERM,
        sqlite3.SQLITE_READONLY,
        sqlite3.SQLITE_IOERR,
        sqlite3.SQLITE_FULL,
        sqlite3.SQLITE_PROTOCOL,
    }
)
_write_locks: WeakKeyDictionary[Engine, threading.Lock] = WeakKeyDictionary()
_WRITE_OPTION = "keepstep_write"
FAILURES: Counter[str] = Counter()  # failed transactions since this process started
# Our transactions never pause between statements. One that is idle for seconds belongs to a
# suspended server and blocks all others.
_SET_TIME_LIMITS = f"""
SELECT set_config(name, value, false)
FROM pg_settings JOIN (VALUES
    ('lock_timeout', '{WAIT_S}s'),
    ('statement_timeout', '15s'),
    ('idle_in_transaction_session_timeout', '3s')
) AS limits (name, value) USING (name)
WHERE source <> 'client'  -- the URL's options win
"""
_POSTGRES_SOCKET = {
    "connect_timeout": 5,
    "keepalives_idle": 5,
    "keepalives_interval": 2,
    "keepalives_count": 3,
    "tcp_user_timeout": 10_000,
}


def open_engine(url: str | URL) -> Engine:
    """Return an engine for ``sqlite:///path`` or ``postgresql://...``.

    Creates a missing SQLite file. Raises ValueError for other URLs.
    """
    try:
        parsed = make_url(url)
    except Exception as error:
        raise ValueError(
            "database_url: not a database URL; "
            "expected sqlite:////path/to/file.db or postgresql://user@host/name"
        ) from error
    backend = parsed.get_backend_name()
    if backend == "sqlite":
        return _open_sqlite(parsed)
    if backend == "postgresql":
        return _open_postgresql(parsed)
    raise ValueError(
        f"database_url: {backend} is not supported; "
        "use sqlite:////path/to/file.db or postgresql://user@host/name"
    )


def sqlite_path(url: str | URL) -> Path | None:
    """Return the file of a SQLite database.

    None for other databases, for one in memory, and for what ``open_engine`` refuses.
    """
    try:
        parsed = make_url(url)
    except ArgumentError, ValueError:
        return None
    if parsed.get_backend_name() != "sqlite" or parsed.database in (None, "", ":memory:"):
        return None
    return Path(str(parsed.database)).expanduser().resolve()


@contextmanager
def write_transaction(engine: Engine) -> Iterator[Connection]:
    """Open a transaction that writes. Raises Unavailable when the database does not respond."""
    with (
        _count_outages(),
        _hold_write_lock(engine),
        # ``_begin_sqlite`` reads this option, and takes SQLite's write lock at the start.
        engine.connect().execution_options(**{_WRITE_OPTION: True}) as connection,
        connection.begin(),
    ):
        yield connection


@contextmanager
def _hold_write_lock(engine: Engine) -> Iterator[None]:
    """Queue this process's writers to SQLite, which allows one at a time.

    SQLite makes a waiting writer sleep and retry, and the writer occupies a pooled connection
    meanwhile. Our lock wakes it sooner, and leaves the connections to readers. Raises Unavailable
    after WAIT_S.
    """
    lock = _write_locks.get(engine)
    if lock is None:  # PostgreSQL
        yield
    elif lock.acquire(timeout=WAIT_S):
        try:
            yield
        finally:
            lock.release()
    else:
        raise Unavailable(f"database: still busy with other writes after {WAIT_S} s")


@contextmanager
def read_transaction(engine: Engine) -> Iterator[Connection]:
    """Open a transaction that only reads. Raises Unavailable when the database does not respond."""
    with _count_outages(), engine.begin() as connection:
        yield connection


@contextmanager
def snapshot_transaction(engine: Engine) -> Iterator[Connection]:
    """Like ``read_transaction``, but all statements see the same moment.

    In SQLite, they always do.
    """
    with _count_outages(), engine.connect() as connection:
        if engine.dialect.name == "postgresql":
            connection.execution_options(isolation_level="REPEATABLE READ")
        with connection.begin():
            yield connection


@contextmanager
def _count_outages() -> Iterator[None]:
    """Raise Unavailable, and count it, when the database itself fails.

    Errors in a statement pass unchanged.
    """
    try:
        with translate_errors():
            yield
    except Unavailable:
        FAILURES["unavailable"] += 1
        raise


@contextmanager
def translate_errors() -> Iterator[None]:
    """Raise Unavailable if the pool is exhausted, a table is missing or the database is down."""
    try:
        yield
    except TimeoutError as error:
        raise Unavailable(
            f"database: no connection became free within {WAIT_S} s{_MEANWHILE}"
        ) from error
    except DBAPIError as error:
        if _lacks_table(error):
            raise Unavailable(_format_error(error, "; run `keepstep db upgrade`")) from error
        if _is_outage(error):
            raise Unavailable(_format_error(error, _MEANWHILE)) from error
        raise


def _lacks_table(error: DBAPIError) -> bool:
    return (
        "no such table" in str(error.orig)
        or getattr(error.orig, "sqlstate", None) == _UNDEFINED_TABLE
    )


def _is_outage(error: DBAPIError) -> bool:
    """Return whether the database failed, not the statement."""
    # SQLite raises OperationalError for wrong statements too.
    if isinstance(error.orig, sqlite3.Error):
        primary_code = getattr(error.orig, "sqlite_errorcode", 0) & 0xFF  # without the extension
        return primary_code in _SQLITE_OUTAGES
    # PostgreSQL: a server that refuses writes, such as a standby, counts as an outage too.
    read_only = getattr(error.orig, "sqlstate", None) == _READ_ONLY
    return isinstance(error, OperationalError) or error.connection_invalidated or read_only


def _format_error(error: DBAPIError, remedy: str) -> str:
    return f"database: {' '.join(str(error.orig).split())}{remedy}"


def _open_sqlite(url: URL) -> Engine:
    """Return an engine for a SQLite database. Creates a missing file that only we can read."""
    path = sqlite_path(url)
    if path is None:  # a database in memory lives in one connection, which all threads share
        engine = create_engine(url, poolclass=StaticPool, connect_args={"check_same_thread": False})
    else:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        path.touch(mode=0o600)
        # With mode=rw, a later connection fails instead of creating a new, empty file.
        existing = url.set(
            database=f"file:{quote(bytes(path))}", query={"mode": "rw", "uri": "true"}
        )
        engine = create_engine(
            existing,
            connect_args={"timeout": WAIT_S},
            pool_size=8,
            max_overflow=0,
            pool_timeout=WAIT_S,
        )
    _write_locks[engine] = threading.Lock()
    event.listen(engine, "connect", _set_up_sqlite)
    event.listen(engine, "begin", _begin_sqlite)
    return engine


def _set_up_sqlite(connection: sqlite3.Connection, _record: Any) -> None:
    # Keep the sqlite3 module from opening transactions, because ``_begin_sqlite`` opens them.
    connection.isolation_level = None
    connection.execute("PRAGMA foreign_keys = ON")
    connection.execute("PRAGMA journal_mode = WAL")
    # NORMAL could lose a commit in a power failure, such as the placement of a group that already
    # trains.
    connection.execute("PRAGMA synchronous = FULL")


def _begin_sqlite(connection: Connection) -> None:
    # Writers lock at the start. A reader that becomes a writer would fail at once instead of
    # waiting.
    connection.exec_driver_sql(
        "BEGIN IMMEDIATE" if connection.get_execution_options().get(_WRITE_OPTION) else "BEGIN"
    )


def _open_postgresql(url: URL) -> Engine:
    """Return an engine whose connections have our time limits, unless the URL sets its own."""
    if url.drivername == "postgresql":
        url = url.set(drivername="postgresql+psycopg")
    defaults: dict[str, str | int] = {"application_name": "keepstep", **_POSTGRES_SOCKET}
    # Settings in the URL win.
    arguments = {name: value for name, value in defaults.items() if name not in url.query}
    engine = create_engine(
        url,
        connect_args=arguments,
        pool_pre_ping=True,
        pool_size=8,
        max_overflow=8,
        pool_timeout=WAIT_S,
    )
    # Connect with our own connection class, which gives up on a frozen server.
    event.listen(engine, "do_connect", _connect_postgresql)
    event.listen(engine, "connect", _set_time_limits)
    return engine


def _set_time_limits(connection: Any, _record: Any) -> None:
    # PgBouncer refuses a client that sends them as options of its connection.
    connection.execute(_SET_TIME_LIMITS)
    connection.commit()


def _connect_postgresql(_dialect: Any, _record: Any, positional: Any, named: Any) -> Any:
    """Handle SQLAlchemy's ``do_connect`` event, so that connections give up on a frozen server."""
    from orchestrator.database.silence_timeout import TimeoutConnection  # psycopg is an extra

    return TimeoutConnection.connect(*positional, **named)


def disable_timeouts(connection: Connection) -> None:
    """Let the statements of one PostgreSQL transaction take as long as they need.

    The transaction may also be idle for minutes while we compute.
    """
    connection.execute(text("SET LOCAL statement_timeout = 0"))
    connection.execute(text("SET LOCAL idle_in_transaction_session_timeout = '5min'"))
    driver: Any = connection.connection.driver_connection
    driver.silence_limit_s = None
    # The line above has lifted ``TimeoutConnection``'s limit for good. Take the connection out of
    # the pool, so that it closes with this transaction and no other one runs without a limit.
    connection.detach()


PROBE_VALID_S = 1.0  # callers need no token, so they must not decide how often we write
# Needs new pages, as a job does; a small row would still fit into a full file.
PROBE_BYTES = 16 * 1024


class WriteProbe:
    """Tests whether the database accepts writes."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._probe_lock = threading.Lock()
        self._probed_at = -math.inf
        self._writable = True

    def writable(self) -> bool:
        """Return the result of the newest probe.

        Make a new one if that is older than PROBE_VALID_S and no other thread is making one.
        """
        if time.monotonic() - self._probed_at >= PROBE_VALID_S and self._probe_lock.acquire(
            blocking=False
        ):
            try:
                self._writable = self._probe()
                self._probed_at = time.monotonic()
            finally:
                self._probe_lock.release()
        return self._writable

    def _probe(self) -> bool:
        """Insert a large row and delete it again. Return whether the database accepted that.

        A small row could still fit into the existing pages of a full database.
        """
        key = "write_probe"
        try:
            with write_transaction(self._engine) as connection:
                connection.execute(insert(META).values(key=key, value="." * PROBE_BYTES))
                connection.execute(delete(META).where(META.c.key == key))
        except Unavailable as error:
            if self._writable:  # log only the first failure in a row
                _log.warning(
                    "the database cannot be written, so jobs can neither be submitted nor "
                    "managed: %s",
                    error,
                )
            return False
        return True
