"""Detect out-of-memory kills through the kernel's counter for a rank's cgroup.

We read the counter while the rank runs and compare it after it ends, so earlier kills never count.
Only if no cgroup is visible, the machine's counter serves. That one includes the kills in other
jobs, so it is weak evidence, and the message says so.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field, replace
from pathlib import Path

from keepstep.system import cgroups
from keepstep.system.cgroups import memory_folder, read_counter
from keepstep.system.process_stat import read_process_stat

VMSTAT = Path("/proc/vmstat")
_PF_EXITING = 4  # include/linux/sched.h
_NO_LIMIT = 1 << 60  # cgroup v1 reports "no limit" as a very large number


@dataclass(frozen=True)
class MemoryWatch:
    """The kill counter, taken while the rank ran.

    ``folder``: its memory cgroup, None if it has no visible one.
    """

    folder: Path | None
    kills: int
    # /proc/PID/cgroup, from which ``folder`` follows.
    membership: bytes = field(default=b"", compare=False)


def watch_memory(pid: int, earlier: MemoryWatch | None) -> MemoryWatch | None:
    """Return the baseline of the kill counter for a running process.

    The baseline stays ``earlier`` while the process is in the same memory cgroup, and once it
    exits.
    """
    # This is a cheap check: if the list of its cgroups is unchanged, so is its memory cgroup.
    membership = _read_membership(pid)
    if earlier is not None and earlier.membership == membership:
        return earlier
    folder = memory_folder(pid)
    # An exiting process shows up in the root cgroup, so ``folder`` may be wrong.
    if is_exiting(pid):
        return earlier
    if earlier is not None and earlier.folder == folder:
        return replace(earlier, membership=membership)
    return MemoryWatch(folder, _count_kills(folder), membership)


def _read_membership(pid: int) -> bytes:
    """Return the list of the cgroups of a process, or no bytes if it is gone."""
    with contextlib.suppress(OSError), open(f"/proc/{pid}/cgroup", "rb", buffering=0) as file:
        return file.read()
    return b""


def is_exiting(pid: int) -> bool:
    """Return whether the process is gone or exiting.

    The kernel then shows it in the root cgroup instead of its own.
    """
    try:
        flags = read_process_stat(pid).flags
    except OSError:
        return True
    return bool(flags & _PF_EXITING)


def find_oom_evidence(before: MemoryWatch | None) -> str | None:
    """Return the evidence for an out-of-memory kill since ``before``, or None if there was none.

    The evidence is part of a sentence for the user.
    """
    if before is None or _count_kills(before.folder) <= before.kills:
        return None
    if before.folder is None:
        return "the kernel killed a process on this machine for lack of memory while the rank ran"
    limit = memory_limit(before.folder)
    limit_text = (
        "it has no memory limit"
        if limit is None
        else f"its memory limit is {limit / 2**20:.0f} MiB"
    )
    kill = f"the kernel killed a process in its cgroup {before.folder} for lack of memory"
    return f"{kill}; {limit_text}"


def memory_limit(folder: Path) -> int | None:
    """Return the lowest limit, in bytes, of a cgroup and its parents."""
    limits = []
    while folder not in (cgroups.ROOT, cgroups.ROOT.parent):
        for name in ("memory.max", "memory.limit_in_bytes"):
            with contextlib.suppress(OSError, ValueError):
                limits.append(int((folder / name).read_text()))
        folder = folder.parent
    return min((limit for limit in limits if limit < _NO_LIMIT), default=None)


def _count_kills(folder: Path | None) -> int:
    """Return how many processes the kernel has killed in a cgroup, or else on the machine."""
    if folder is None:
        return read_counter(VMSTAT, "oom_kill")
    counter_files = ("memory.events", "memory.oom_control")  # of cgroup v2 and v1
    return max(read_counter(folder / name, "oom_kill") for name in counter_files)
