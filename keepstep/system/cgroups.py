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
