"""Reads memory limits and counters of a process's cgroups, v1 and v2. Values that cannot be read count as missing; nothing raises."""

from __future__ import annotations

import contextlib
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")


def memory_groups(pid: int) -> list[Path]:
    """Return the cgroup folders of a process, innermost first. Inside a container, host paths are hidden and its own group is the root."""
    found: list[Path] = []
    with contextlib.suppress(OSError):
        for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            root = ROOT / "memory" if "memory" in controllers.split(",") else ROOT if controllers == "" else None
            if root is not None:
                own = root / path.strip("/")
                found += [folder for folder in (own, *own.parents) if folder.is_relative_to(root)]
    return found


def memory_folder(pid: int) -> Path | None:
    """Return the closest cgroup of a process that counts out-of-memory kills."""
    counted = (f for f in memory_groups(pid) if (f / "memory.oom_control").exists() or (f / "memory.events").exists())
    return next(counted, None)


def counter(file: Path, name: str) -> int:
    """Return the number after ``name`` in a file of names and numbers, or 0."""
    with contextlib.suppress(OSError, ValueError):
        for line in file.read_text().splitlines():
            if line.startswith(f"{name} "):
                return int(line.split()[1])
    return 0
