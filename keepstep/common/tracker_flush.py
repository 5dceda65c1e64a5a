"""Lets the trackers send what they hold before a paused rank is killed, which skips their exit
handlers.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable

LIMIT_S = 8.0  # all other ranks wait meanwhile
FLUSHERS: dict[str, Callable[[], object]] = {}  # by tracker; its hook adds it


def flush_trackers() -> None:
    """Flush all trackers at once.

    One that fails or hangs gets a line in the log, and does not hold up the job.
    """
    threads = [
        threading.Thread(target=flush, name=name, daemon=True) for name, flush in FLUSHERS.items()
    ]
    deadline = time.monotonic() + LIMIT_S
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
        if thread.is_alive():
            print(
                f"keepstep: {thread.name} did not flush within {LIMIT_S:g} s, "
                "so it may lack the last values",
                file=sys.stderr,
                flush=True,
            )
