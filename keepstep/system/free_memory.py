"""Finds how much memory is left for shared memory: in its folder, on the machine and in the
process's cgroups.

A limit that cannot be read is ignored.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from pathlib import Path
from typing import NamedTuple

from keepstep.system.cgroups import find_memory_cgroups, read_counter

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
