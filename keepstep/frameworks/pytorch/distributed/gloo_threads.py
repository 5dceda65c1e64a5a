"""Keeps gloo's threads from aborting a rank that has finished its work."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path

from keepstep.system.process_stat import parse_process_stat

GLOO_POLL_S = 0.002
GLOO_LIMIT_S = 2.0


def wait_for_gloo_threads() -> None:
    """Release the GIL until gloo's threads sleep, at most for GLOO_LIMIT_S.

    After a collective, such a thread frees the tensors, and needs the GIL to do so. If Python is
    shutting down by then, the process aborts with "terminate called without an active exception".
    ``destroy_process_group`` does not wait for the threads while a model still uses the group.
    """
    deadline = time.monotonic() + GLOO_LIMIT_S
    previous_states: list[str] = []
    while (states := _read_gloo_thread_states()) and time.monotonic() < deadline:
        # Demand two equal readings without a running ("R") thread. One is not enough, because a
        # thread also sleeps while it waits for the GIL.
        if states == previous_states and "R" not in states:
            return
        previous_states = states
        time.sleep(GLOO_POLL_S)


def _read_gloo_thread_states() -> list[str]:
    """Return the Linux state of each of gloo's worker threads, such as "R" or "S"."""
    states = []
    for file in Path("/proc/self/task").glob("*/stat"):
        with contextlib.suppress(OSError):
            thread = parse_process_stat(file.read_bytes())
            if thread.name == b"pt_gloo_runloop":
                states.append(thread.state)
    return states
