"""Limits a job's memory, processes and threads on a node with a cgroup, v1 or v2.

Its agent joins the cgroup as root, so no process of the job can leave it. With v1, the limit on
processes needs a second cgroup of the same name.
"""

import contextlib
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

from keepstep.system.process_tree import send_signal
from keepstep.system.resource_limits import find_cgroups, find_memory_cgroups, read_counter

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


PREFIX = "keepstep-"  # then the node's mark
PROCESSES = "cgroup.procs"
REMOVE_S = 2.0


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


def limit_job(mark: str, limit_bytes: int) -> None:
    """Move this process into a new cgroup for one node of a job, with this limit of memory.

    ``mark`` is the unique name of the job's processes on this node. The limit includes the job's
    files in shared memory. Also limit its processes, if possible. Raises OSError.
    """
    parent = find_parent_cgroup()
    if parent is None:
        raise OSError(find_cgroup_problem())
    folder = parent / f"{PREFIX}{mark}"
    folder.mkdir(exist_ok=True)
    name = "memory.max" if (folder / "memory.max").exists() else "memory.limit_in_bytes"
    (folder / name).write_text(str(limit_bytes))
    (folder / PROCESSES).write_text(str(os.getpid()))
    limit_processes(folder)


def remove_cgroup(folder: Path) -> None:
    """Kill the processes of a cgroup and remove it, as far as possible."""
    # Killed processes stay in it until their threads have ended.
    deadline = time.monotonic() + REMOVE_S
    while folder.exists() and time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            # The file shows a process in another pid namespace as 0, which we must skip.
            for pid in filter(None, map(int, (folder / PROCESSES).read_text().split())):
                send_signal(pid, signal.SIGKILL)
            # With cgroup v1, these are two. Only ``folder`` leads to the other, so it goes last.
            for cgroup in filter(Path.exists, (find_process_cgroup(folder), folder)):
                cgroup.rmdir()
        time.sleep(0.005)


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
