"""Groups of cgroup v1 below those of this process, so that its limits also hold for the cluster."""

import os
from pathlib import Path

MOUNTS = Path("/sys/fs/cgroup")


def find_obstacle() -> str | None:
    return None if os.access(MOUNTS / "memory/tasks", os.W_OK) else "the test cluster needs a writable cgroup v1"


def create_groups(name: str) -> list[Path]:
    """Create one group in each hierarchy."""
    groups = []
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, own_path = line.split(":", 2)
        hierarchy = MOUNTS / (controllers.removeprefix("name=") or "unified")
        if not hierarchy.exists():
            continue
        group = hierarchy / own_path.lstrip("/") / name
        group.mkdir()
        groups.append(group)
        if controllers == "cpuset":  # a new one is empty
            for file in ("cpuset.cpus", "cpuset.mems"):
                (group / file).write_text((group.parent / file).read_text())
        if "cpu" in controllers.split(","):  # or the whole group would weigh as much as one process
            (group / "cpu.shares").write_text("4096")
    return groups


def join_groups(groups: list[Path]) -> None:
    for group in groups:
        (group / "cgroup.procs").write_text(str(os.getpid()))


def remove_groups(groups: list[Path]) -> None:
    """Remove groups with all below them. Raise OSError if one still has a process."""
    for group in groups:
        for folder, _, _ in os.walk(group, topdown=False):
            os.rmdir(folder)
