"""Finds out whether the database accepts writes.

Only a real write shows that: reads still work on a full disk and on a standby.
"""

from __future__ import annotations

import logging
import math
import threading
import time

from sqlalchemy import Engine, delete, insert

from orchestrator.database.engine import write_transaction
from orchestrator.database.tables import META
from orchestrator.errors import Unavailable

_log = logging.getLogger(__name__)
VALID_S = 1.0  # callers need no token, so they must not decide how often we write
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

        Make a new one if that is older than VALID_S and no other thread is making one.
        """
        if time.monotonic() - self._probed_at >= VALID_S and self._probe_lock.acquire(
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
