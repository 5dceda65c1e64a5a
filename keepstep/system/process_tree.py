"""Reads the state of processes, and adopts and ends those below this one.

It uses only /proc, because a job's interpreter may lack psutil.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import time
from collections.abc import Collection
from typing import NamedTuple


class ProcessStat(NamedTuple):
    """What the kernel reports about a process or a thread."""

    name: bytes
    state: str  # such as R, S, D, T or Z
    flags: int  # the kernel's PF_* bits
    cpu_seconds: float  # user and system time, without children
    started_at: float  # seconds since the machine started


def read_process_stat(pid: int) -> ProcessStat:
    """Return what the kernel reports about a process. Raises OSError if it is gone."""
    with open(f"/proc/{pid}/stat", "rb") as file:
        return parse_process_stat(file.read())


def parse_process_stat(line: bytes) -> ProcessStat:
    """Parse the stat file of a process or a thread. Raises OSError if it is incomplete."""
    pid_and_name, _, rest = line.rpartition(b")")  # the name may contain spaces and parentheses
    fields = rest.split()  # index 0 is field 3 in proc_pid_stat(5)
    if len(fields) < 20:
        raise ProcessLookupError("its stat file in /proc is incomplete")
    ticks_per_second = os.sysconf("SC_CLK_TCK")
    return ProcessStat(
        name=pid_and_name.partition(b"(")[2],
        state=fields[0].decode(),
        flags=int(fields[6]),
        cpu_seconds=(int(fields[11]) + int(fields[12])) / ticks_per_second,
        started_at=int(fields[19]) / ticks_per_second,
    )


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
