"""Reads how much memory and how many cores a process may use, and how much memory is left.

The limits are those of its cgroups (v1 and v2), the machine, and the folder of shared memory. A
limit that cannot be read is ignored.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path("/sys/fs/cgroup")


def find_memory_cgroups(pid: int) -> list[Path]:
    return find_cgroups(pid, "memory")


def find_cgroups(pid: int, controller: str) -> list[Path]:
    """Return the cgroup folders of a process for a controller such as "cpu", innermost first.

    Inside a container, host paths are hidden and its own group is the root.
    """
    folders: list[Path] = []
    with contextlib.suppress(OSError):
        for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if controller in controllers.split(","):  # cgroup v1
                root = ROOT / controller
            elif controllers == "":  # cgroup v2
                root = ROOT
            else:
                continue
            innermost = root / path.strip("/")
            folders += [
                folder for folder in (innermost, *innermost.parents) if folder.is_relative_to(root)
            ]
    return folders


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
        # cgroup v2 has quota and period in one file, v1 in two.
        for names in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):
            with contextlib.suppress(OSError, ValueError):  # "max" and -1 mean no limit
                quota, period = (
                    int(word) for name in names for word in (folder / name).read_text().split()
                )
                if quota > 0:
                    yield quota / period


def memory_folder(pid: int) -> Path | None:
    """Return the closest cgroup of a process that counts out-of-memory kills."""
    for folder in find_memory_cgroups(pid):
        if (folder / "memory.oom_control").exists() or (folder / "memory.events").exists():
            return folder
    return None


def read_counter(file: Path, name: str) -> int:
    """Return the number after ``name`` in a file of names and numbers, or 0."""
    with contextlib.suppress(OSError, ValueError):
        for line in file.read_text().splitlines():
            if line.startswith(f"{name} "):
                return int(line.split()[1])
    return 0


MEMINFO = Path("/proc/meminfo")
MARGIN = 1.1  # keep a tenth free on top, so that a node or container does not hit its limit


class _CgroupNames(NamedTuple):
    """What one version of cgroups calls its memory figures."""

    limit_file: str
    usage_file: str
    # These counters in memory.stat are the bytes of cached files, which the kernel can drop.
    inactive_cache: str
    active_cache: str


_CGROUP_VERSIONS = (
    _CgroupNames("memory.max", "memory.current", "inactive_file", "active_file"),
    _CgroupNames(
        "memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file", "total_active_file"
    ),
)


def free_bytes(shm: Path, evict: bool = False) -> int:
    """Return how many bytes can be added to ``shm`` now. Raises OSError if it does not exist.

    ``evict``: also count the cached files that a cgroup still uses, which it would then have to
    read again.
    """
    return min([shutil.disk_usage(shm).free, *_read_meminfo(), *_free_in_cgroups(evict)])


def free_memory() -> int:
    """Return how many bytes of private memory this process can add now; 0 if that is unknown."""
    return min([*_read_meminfo(), *_free_in_cgroups(evict=False)], default=0)


def _read_meminfo() -> list[int]:
    """Return the machine's available bytes as a list of one, or an empty list if unknown."""
    with contextlib.suppress(OSError, ValueError):
        lines = dict(line.split(":", 1) for line in MEMINFO.read_text().splitlines())
        return [int(lines["MemAvailable"].split()[0]) * 1024] if "MemAvailable" in lines else []
    return []


def _free_in_cgroups(evict: bool) -> list[int]:
    folders = find_memory_cgroups(os.getpid())
    return [left for folder in folders for left in _free_in_cgroup(folder, evict)]


def _free_in_cgroup(folder: Path, evict: bool) -> list[int]:
    """Return a cgroup's free bytes as a list of one, or an empty list if it has no limit.

    Unused cached files count as free. With ``evict``, those in use do too.
    """
    for names in _CGROUP_VERSIONS:
        with contextlib.suppress(OSError, ValueError):  # "max" means no limit
            free = int((folder / names.limit_file).read_text())
            free -= int((folder / names.usage_file).read_text())
            if evict:
                free += read_counter(folder / "memory.stat", names.active_cache)
            free += read_counter(folder / "memory.stat", names.inactive_cache)
            return [max(0, free)]
    return []
