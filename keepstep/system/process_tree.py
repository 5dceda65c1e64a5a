"""Read, adopt and end the processes below this one.

Uses only /proc, because a job's interpreter may lack psutil.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import time
from collections.abc import Collection

from keepstep.system.process_stat import read_process_stat

_PR_SET_CHILD_SUBREAPER = 36


def adopt_orphans() -> frozenset[int]:
    """Make this process the parent of every orphan below it.

    Returns the children that it already has.
    """
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    return frozenset(list_children())


def end_orphans(own: Collection[int], wait_s: float = 5.0) -> None:
    """Kill the descendants of this process until none is left, for at most ``wait_s`` seconds.

    The children in ``own`` and their descendants stay. Unlike a search for a job's mark, this
    finds processes that have cleared their environment.
    """
    deadline = time.monotonic() + wait_s
    while (orphans := set(list_children()) - set(own)) and time.monotonic() < deadline:
        for pid in [
            *orphans,
            *(descendant for orphan in orphans for descendant in list_descendants(orphan)),
        ]:
            send_signal(pid, signal.SIGKILL)
        for pid in orphans:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, os.WNOHANG)
        time.sleep(0.005)


def send_signal(pid: int, number: int) -> None:
    """Send a signal to a process, unless it is gone."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)


def list_children(pid: int | str = "self") -> list[int]:
    """Return the pids of a process's children, from all of its threads.

    Raises OSError if it is gone.
    """
    children: list[int] = []
    for task in os.listdir(f"/proc/{pid}/task"):
        with contextlib.suppress(OSError), open(f"/proc/{pid}/task/{task}/children", "rb") as file:
            children += map(int, file.read().split())
    return children


def list_descendants(pid: int) -> list[int]:
    """Return the pids of all descendants of a process, parents before their children."""
    tree = [pid]
    for parent in tree:  # the list grows while we walk it
        with contextlib.suppress(OSError):
            tree += list_children(parent)
    return tree[1:]


def read_process_state(pid: int) -> str | None:
    """Return the state in /proc (R, S, D, T or Z); None if the process is gone."""
    try:
        return read_process_stat(pid).state
    except OSError:
        return None
