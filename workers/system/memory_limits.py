"""Enforces a job's memory on a node with a cgroup, v1 or v2. Its agent joins it as root, so no process of the job can leave it."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from keepstep.snapshot.cgroups import memory_groups

PREFIX = "keepstep-"  # then the node's mark
PROCESSES = "cgroup.procs"


def parent() -> Path | None:
    """Return the closest cgroup above this process whose children can have memory limits. In v2, that one has no processes itself."""
    for folder in memory_groups(os.getpid()):
        with contextlib.suppress(OSError):
            if (folder / "memory.limit_in_bytes").exists() or "memory" in (folder / "cgroup.subtree_control").read_text().split():
                return folder
    return None


def problem() -> str | None:
    """Return why this process cannot limit memory; None if it can."""
    if (folder := parent()) is None:
        return "no cgroup with the memory controller is visible"
    return None if os.access(folder, os.W_OK) else f"{folder} is read-only"


def join(mark: str, limit_bytes: int) -> None:
    """Move this process into the cgroup of a node of a group. The limit includes its files in shared memory. Raises OSError."""
    if (above := parent()) is None:
        raise OSError(problem())
    (folder := above / f"{PREFIX}{mark}").mkdir(exist_ok=True)
    name = "memory.max" if (folder / "memory.max").exists() else "memory.limit_in_bytes"
    (folder / name).write_text(str(limit_bytes))
    (folder / PROCESSES).write_text(str(os.getpid()))


def existing() -> dict[str, Path]:
    """Return the cgroups of jobs by mark. Empty unless we are root."""
    above = parent() if os.geteuid() == 0 else None
    return {} if above is None else {folder.name.removeprefix(PREFIX): folder for folder in above.glob(f"{PREFIX}job-*")}


def members() -> Iterator[tuple[int, str]]:
    """Yield the pid and the mark of each process in the cgroup of a job."""
    for mark, folder in existing().items():
        with contextlib.suppress(OSError):
            yield from ((int(pid), mark) for pid in (folder / PROCESSES).read_text().split())
