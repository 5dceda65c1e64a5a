"""Reads limits and counters of a process's cgroups, v1 and v2.

Values that cannot be read count as missing; nothing raises.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")


def find_memory_cgroups(pid: int) -> list[Path]:
    return find_cgroups(pid, "memory")


def find_cgroups(pid: int, controller: str) -> list[Path]:
    """Return the cgroup folders of a process, innermost first.

    Inside a container, host paths are hidden and its own group is the root.
    """
    found: list[Path] = []
    with contextlib.suppress(OSError):
        for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            root = (
                ROOT / controller
                if controller in controllers.split(",")
                else ROOT
                if controllers == ""
                else None
            )
            if root is not None:
                own = root / path.strip("/")
                found += [folder for folder in (own, *own.parents) if folder.is_relative_to(root)]
    return found


def memory_limits(folders: Iterable[Path]) -> Iterator[int]:
    """Yield the limits of these cgroups, in bytes."""
    for folder in folders:
        for name in ("memory.max", "memory.high", "memory.limit_in_bytes"):
            with contextlib.suppress(OSError, ValueError):  # "max" means no limit
                yield int((folder / name).read_text())
        inherited = read_counter(folder / "memory.stat", "hierarchical_memory_limit")
        if inherited:  # in v1, also of hidden ancestors
            yield inherited


def cpu_limits(folders: Iterable[Path]) -> Iterator[float]:
    """Yield the quotas of these cgroups, in cores."""
    for folder in folders:
        for names in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):
            with contextlib.suppress(OSError, ValueError):  # "max" and -1 mean no limit
                quota, period = (
                    int(word) for name in names for word in (folder / name).read_text().split()
                )
                if quota > 0:
                    yield quota / period


def memory_folder(pid: int) -> Path | None:
    """Return the closest cgroup of a process that counts out-of-memory kills."""
    counted = (
        f
        for f in find_memory_cgroups(pid)
        if (f / "memory.oom_control").exists() or (f / "memory.events").exists()
    )
    return next(counted, None)


def read_counter(file: Path, name: str) -> int:
    """Return the number after ``name`` in a file of names and numbers, or 0."""
    with contextlib.suppress(OSError, ValueError):
        for line in file.read_text().splitlines():
            if line.startswith(f"{name} "):
                return int(line.split()[1])
    return 0
