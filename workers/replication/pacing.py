"""Limits the share of a node's link that parity takes."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

MAX_PAUSE_S = 5.0  # the other end closes a connection that is idle for much longer


class LinkPacer:
    """Leaves half of the link's time to others, such as heartbeats, storage and collectives.

    After each transfer, no thread begins another for as long as that one took. This needs no
    knowledge of the link's speed, and parity backs off when others slow it down. The receiver does
    the pacing, so that no bytes wait in buffers during a pause.
    """

    def __init__(self) -> None:
        self._resume_at = 0.0

    @contextlib.contextmanager
    def transfer(self) -> Iterator[None]:
        """Wait for the end of the pause. The block must request its bytes, and receive them all."""
        while (pause_s := self._resume_at - time.monotonic()) > 0:
            time.sleep(pause_s)
        started_at = time.monotonic()
        yield
        now = time.monotonic()
        self._resume_at = max(self._resume_at, now + min(now - started_at, MAX_PAUSE_S))
