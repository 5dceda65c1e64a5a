"""Detects an overloaded machine, to explain slow starts."""

from __future__ import annotations

import os

BUSY = 2.0  # load average of the last minute, per core


def describe_overload() -> str | None:
    """Return a clause that says how busy this machine is; None: it is not."""
    cores = len(os.sched_getaffinity(0))
    load = os.getloadavg()[0]  # of the last minute
    if load < BUSY * cores:
        return None
    return f"this machine is busy (load {load:.0f} on {cores} cores)"
