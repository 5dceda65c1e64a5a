"""Finds how much memory is left for shared memory: in its folder, on the machine and in the
process's cgroups.

A limit that cannot be read is ignored.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
from pathlib import Path

from keepstep.system.cgroups import find_memory_cgroups, read_counter

MEMINFO = Path("/proc/meminfo")
MARGIN = 1.1  # keep a tenth free on top, so that a node or container does not hit its limit
# (limit, usage, cached files, which the kernel can drop) for cgroup v2 and v1
_NAMES = (
    ("memory.max", "memory.current", "inactive_file"),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"),
)


def free_bytes(shm: Path, evict: bool = False, *, skip_own_cgroup: bool = False) -> int:
    """Return how many bytes can be added to ``shm`` now. Raises OSError if it does not exist.

    ``evict``: also count the cached files that a cgroup still uses, which it would then have to
    read again.
    ``skip_own_cgroup``: ignore the limit of this process's innermost cgroup.
    """
    return min(
        [shutil.disk_usage(shm).free, *_read_meminfo(), *_free_in_cgroups(evict, skip_own_cgroup)]
    )


def free_memory() -> int:
    """Return how many bytes of private memory this process can add now; 0 if that is unknown."""
    return min([*_read_meminfo(), *_free_in_cgroups(evict=False)], default=0)


def cgroup_percent() -> float:
    """Return how much of its limit the fullest cgroup of this process uses, without cached files; 0
    if there is no limit.
    """
    shares = [0.0]
    for folder, (limit, used, cached) in itertools.product(
        find_memory_cgroups(os.getpid()), _NAMES
    ):
        files = sum(
            read_counter(folder / "memory.stat", name)
            for name in (cached, cached.replace("inactive", "active"))
        )
        with contextlib.suppress(OSError, ValueError, ZeroDivisionError):
            shares.append(
                (int((folder / used).read_text()) - files) / int((folder / limit).read_text())
            )
    return 100 * max(shares)


def fullest_percent(shm: Path) -> float:
    """Return how full the fullest of these is: the file system of ``shm``, the machine's memory,
    and the process's cgroups.
    """
    shares = [0.0]
    with contextlib.suppress(OSError, ZeroDivisionError):
        usage = shutil.disk_usage(shm)
        shares.append(usage.used / usage.total)
    shares += [
        1 - available / total
        for available in _read_meminfo()
        for total in _read_meminfo("MemTotal")
    ]
    return max(100 * max(shares), cgroup_percent())


def _read_meminfo(field: str = "MemAvailable") -> list[int]:
    with contextlib.suppress(OSError, ValueError):
        lines = dict(line.split(":", 1) for line in MEMINFO.read_text().splitlines())
        return [int(lines[field].split()[0]) * 1024] if field in lines else []
    return []


def _free_in_cgroups(evict: bool, skip_own_cgroup: bool = False) -> list[int]:
    folders = find_memory_cgroups(os.getpid())
    if skip_own_cgroup:
        folders = folders[1:]
    return [left for folder in folders for left in _free_in_cgroup(folder, evict)]


def _free_in_cgroup(folder: Path, evict: bool) -> list[int]:
    for limit, used, cached in _NAMES:
        with contextlib.suppress(OSError, ValueError):  # "max" means no limit
            left = int((folder / limit).read_text()) - int((folder / used).read_text())
            active = (
                read_counter(folder / "memory.stat", cached.replace("inactive", "active"))
                if evict
                else 0
            )
            return [max(0, left + active + read_counter(folder / "memory.stat", cached))]
    return []
