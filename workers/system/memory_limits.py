"""Enforces a job's memory on a node with a cgroup, v1 or v2.

Its agent joins it as root, so no process of the job can leave it. The warm launchers of a Unix user
outlive its jobs, so they share a cgroup of their own.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import psutil

from keepstep.system.cgroups import find_memory_cgroups
from keepstep.system.process_tree import send_signal

PREFIX = "keepstep-"  # then the node's mark
WARM_PREFIX = "keepstep-warm."  # then the uid
PROCESSES = "cgroup.procs"
WARM_BYTES = 4 * 2**30
WARM_IDLE_S = 3600.0
REMOVE_S = 2.0


class CgroupHandle:
    """Moves processes into a cgroup, also after this process has given up root.

    Methods raise OSError.
    """

    def __init__(self, folder: Path) -> None:
        self._descriptor = os.open(folder / PROCESSES, os.O_WRONLY)

    def add(self, pid: int) -> None:
        """Move a process of this user into the cgroup."""
        # Signal 0 raises if the process is another user's. The kernel would move that too, and a
        # job can choose the pid.
        os.kill(pid, 0)
        os.write(self._descriptor, str(pid).encode())


@dataclass(frozen=True)
class LauncherCgroups:
    """Where an agent puts a warm launcher that it starts, and the fork that its job gets."""

    warm: CgroupHandle
    job: CgroupHandle


def find_parent_cgroup() -> Path | None:
    """Return the closest cgroup above this process whose children can have memory limits.

    In v2, that one has no processes itself.
    """
    for folder in find_memory_cgroups(os.getpid()):
        with contextlib.suppress(OSError):
            is_v1 = (folder / "memory.limit_in_bytes").exists()
            if is_v1 or "memory" in (folder / "cgroup.subtree_control").read_text().split():
                return folder
    return None


def find_cgroup_problem() -> str | None:
    """Return why this process cannot limit memory; None if it can."""
    folder = find_parent_cgroup()
    if folder is None:
        return "no cgroup with the memory controller is visible"
    return None if os.access(folder, os.W_OK) else f"{folder} is read-only"


def limit_job(mark: str, limit_bytes: int, uid: int) -> LauncherCgroups:
    """Move this process into a new cgroup for one node of a job, with this limit of memory.

    ``mark`` is the unique name of the job's processes on this node. The limit includes the job's
    files in shared memory. Return the job's cgroup, together with the one that the warm launchers
    of the user ``uid`` share. Raises OSError.
    """
    parent = find_parent_cgroup()
    if parent is None:
        raise OSError(find_cgroup_problem())
    job = _create_cgroup(parent / f"{PREFIX}{mark}", limit_bytes)
    job.add(os.getpid())
    return LauncherCgroups(_create_cgroup(parent / f"{WARM_PREFIX}{uid}", WARM_BYTES), job)


def _create_cgroup(folder: Path, limit_bytes: int) -> CgroupHandle:
    folder.mkdir(exist_ok=True)
    os.utime(folder)  # the time of its last use
    name = "memory.max" if (folder / "memory.max").exists() else "memory.limit_in_bytes"
    (folder / name).write_text(str(limit_bytes))
    return CgroupHandle(folder)


def remove_cgroup(folder: Path) -> None:
    """Kill the processes of a cgroup and remove it, as far as possible."""
    # Killed processes stay in it until their threads have ended.
    deadline = time.monotonic() + REMOVE_S
    while folder.exists() and time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            # The file shows a process in another pid namespace as 0, which we must skip.
            for pid in filter(None, map(int, (folder / PROCESSES).read_text().split())):
                send_signal(pid, signal.SIGKILL)
            folder.rmdir()
        time.sleep(0.005)


def warm_cgroups() -> dict[int, Path]:
    """Return the cgroups of warm launchers by uid. Empty unless we are root."""
    parent = find_parent_cgroup() if os.geteuid() == 0 else None
    if parent is None:
        return {}
    folders = parent.glob(f"{WARM_PREFIX}*")
    return {int(folder.suffix.removeprefix(".")): folder for folder in folders}


def expire_warm_cgroups(memory_is_short: bool) -> None:
    """End the warm launchers of users who have had no job here for WARM_IDLE_S. Raises OSError.

    If memory is short, end those of all users.
    """
    uids_with_jobs = set()
    for pid, _ in list_cgroup_processes():
        with contextlib.suppress(psutil.NoSuchProcess):
            uids_with_jobs.add(psutil.Process(pid).uids().real)
    for uid, folder in warm_cgroups().items():
        if uid in uids_with_jobs:
            os.utime(folder)  # the time of its last use
        if memory_is_short or time.time() - folder.stat().st_mtime > WARM_IDLE_S:
            remove_cgroup(folder)


def list_job_cgroups() -> dict[str, Path]:
    """Return the cgroups of jobs by mark. Empty unless we are root."""
    parent = find_parent_cgroup() if os.geteuid() == 0 else None
    if parent is None:
        return {}
    return {folder.name.removeprefix(PREFIX): folder for folder in parent.glob(f"{PREFIX}job-*")}


def list_cgroup_processes() -> Iterator[tuple[int, str]]:
    """Yield the pid and the mark of each process in the cgroup of a job."""
    for mark, folder in list_job_cgroups().items():
        with contextlib.suppress(OSError):
            yield from ((int(pid), mark) for pid in (folder / PROCESSES).read_text().split())
