"""Limits the processes and threads of a job on a node, so that a fork bomb leaves some for others.

The limit lies in the job's memory cgroup. With cgroup v1, it needs a second cgroup of that name.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from keepstep.system.cgroups import find_cgroups, read_counter

# Libraries start a thread per core in each rank and loader worker. This allows a thousand of them.
TASKS_PER_CORE = 1024
MIN_TASKS = 8192
KERNEL_LIMITS = (Path("/proc/sys/kernel/pid_max"), Path("/proc/sys/kernel/threads-max"))


def choose_limit(cores: int, node_limit: int) -> int:
    """Return a job's limit, which leaves others a quarter of the node's processes and threads."""
    return min(max(TASKS_PER_CORE * cores, MIN_TASKS), node_limit * 3 // 4)


def find_process_cgroup(memory_cgroup: Path) -> Path:
    """Return the cgroup for the process limit of the job that has this memory cgroup."""
    for folder in find_cgroups(os.getpid(), "pids"):
        if (folder / "tasks").exists():  # only in v1
            return folder / memory_cgroup.name
    return memory_cgroup


def limit_processes(memory_cgroup: Path) -> None:
    """Limit this process and all that it starts, if the node's cgroups allow that."""
    folder = find_process_cgroup(memory_cgroup)
    node_limits = []
    for file in (*KERNEL_LIMITS, *(parent / "pids.max" for parent in folder.parents)):
        with contextlib.suppress(OSError, ValueError):  # "max" means no limit
            node_limits.append(int(file.read_text()))
    with contextlib.suppress(OSError, ValueError):  # ValueError: /proc/sys is hidden
        limit = choose_limit(os.cpu_count() or 1, min(node_limits))
        folder.mkdir(exist_ok=True)
        (folder / "pids.max").write_text(str(limit))
        (folder / "cgroup.procs").write_text(str(os.getpid()))


def read_reached_limit(mark: str) -> int | None:
    """In an agent, return its job's limit if the kernel has refused a process or thread for it."""
    for folder in find_cgroups(os.getpid(), "pids"):
        if folder.name.endswith(mark) and read_counter(folder / "pids.events", "max"):
            return int((folder / "pids.max").read_text())
    return None
