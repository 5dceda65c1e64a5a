"""Check whether a rank's folders have free space.

We ask the file system, because an error number may come from elsewhere or get lost. Invariant: a
file system that does not answer costs at most ANSWER_S.
"""

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path

from workers.system.background import BoundedExecutor

ANSWER_S = 0.2
MIN_FREE_BYTES = 1 << 20  # or a hundredth of a small file system
MIN_FREE_FILES = 16
_statvfs_calls = BoundedExecutor()


def describe_full_disks(folders: Iterable[str]) -> str | None:
    """Describe those folders that have no space left, as a part of a sentence.

    Return None if all have some, or did not answer in time.
    """
    problems: list[str] = []
    # The iterator is lazy, so the checks run in a thread. After a timeout, we keep what they found.
    lazy_problems = filter(None, map(_describe_if_full, dict.fromkeys(folders)))
    with contextlib.suppress(TimeoutError):
        _statvfs_calls.wait(problems.extend, lazy_problems, limit_s=ANSWER_S)
    return "; ".join(problems) or None


def _describe_if_full(folder: str) -> str | None:
    """Return a description if the folder is nearly out of bytes or inodes, else None."""
    with contextlib.suppress(OSError):
        usage = os.statvfs(folder)
        free = usage.f_bavail * usage.f_frsize
        size = usage.f_blocks * usage.f_frsize  # 0 if the file system reports no limit
        # On a small file system, the limit is a hundredth of its size.
        if size and free < min(MIN_FREE_BYTES, size // 100):
            return f"{folder} has {free} bytes free of {size}"
        if usage.f_files and usage.f_favail < MIN_FREE_FILES:
            return f"{folder} has room for {usage.f_favail} more files of {usage.f_files}"
    return None


def is_in_memory(folder: Path) -> bool:
    """Return whether a folder is on a tmpfs, as /tmp is on some systems. Raises OSError."""
    device = folder.stat().st_dev
    number = f"{os.major(device)}:{os.minor(device)}"
    mounts = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
    return any(line.split()[2] == number and " - tmpfs " in line for line in mounts)
