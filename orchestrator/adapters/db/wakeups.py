"""Wakes the leading server's reconciler when another server saves a request.

PostgreSQL only. A lost notification only costs time.
"""

from __future__ import annotations

import logging
import threading
from contextlib import AbstractContextManager, nullcontext

from sqlalchemy import Connection, Engine, text
from sqlalchemy.exc import DBAPIError

from workers.system.background import background_loop

_log = logging.getLogger(__name__)
CHANNEL = "keepstep"
STOP_CHECK_S = 1.0  # interval at which the thread checks whether to stop
RECONNECT_DELAY_S = 5.0


def wake_servers(connection: Connection) -> None:
    """Wake all listening servers when the transaction commits."""
    if connection.dialect.name == "postgresql":
        connection.execute(text("SELECT pg_notify(:channel, '')"), {"channel": CHANNEL})


def listen_for_wakeups(engine: Engine, wake: threading.Event) -> AbstractContextManager[None]:
    """Set ``wake`` at every notification until the context ends."""
    if engine.dialect.name != "postgresql":
        return nullcontext()
    stopping = threading.Event()
    return background_loop(
        "notices", lambda: _listen(engine, wake, stopping), stopping.set, 2 * STOP_CHECK_S
    )


def _listen(engine: Engine, wake: threading.Event, stopping: threading.Event) -> None:
    """Set ``wake`` at each notification from PostgreSQL, and reconnect after errors."""
    while not stopping.is_set():
        try:
            # PostgreSQL delivers notifications only between transactions.
            with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
                connection.execute(text(f"LISTEN {CHANNEL}"))
                wake.set()  # there may have been notifications before LISTEN
                driver = connection.connection.driver_connection
                assert driver is not None
                while not stopping.is_set():
                    for _ in driver.notifies(timeout=STOP_CHECK_S):
                        wake.set()
                # The connection returns to the pool.
                connection.execute(text("UNLISTEN *"))
        except (DBAPIError, OSError) as error:
            _log.warning(
                "database notifications are interrupted, so requests may take a few seconds "
                "longer: %s",
                error,
            )
            stopping.wait(RECONNECT_DELAY_S)
        except Exception:
            _log.exception(
                "database notifications are interrupted, so requests may take a few seconds longer"
            )
            stopping.wait(RECONNECT_DELAY_S)
