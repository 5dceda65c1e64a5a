"""Check whether a rank's folders have free space.

We ask the file system, because an error number may come from elsewhere or get lost. Invariant: a
file system that does not answer costs at most ANSWER_S.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable

from workers.system.background import BoundedExecutor

ANSWER_S = 0.2
LITTLE = 1 << 20  # bytes; of a small file system a hundredth
FEW = 16  # files
_looks = BoundedExecutor()


def describe_full_disks(folders: Iterable[str]) -> str | None:
    """Which of these folders has no space left, with the numbers, as a part of a sentence; None:
    all have some, or did not answer.
    """
    found: list[str] = []
    with contextlib.suppress(TimeoutError):
        _looks.wait(
            found.extend, filter(None, map(_problem, dict.fromkeys(folders))), limit_s=ANSWER_S
        )
    return "; ".join(found) or None


def _problem(folder: str) -> str | None:
    with contextlib.suppress(OSError):
        seen = os.statvfs(folder)
        free, size = seen.f_bavail * seen.f_frsize, seen.f_blocks * seen.f_frsize
        if size and free < min(LITTLE, size // 100):
            return f"{folder} has {free} bytes free of {size}"
        if seen.f_files and seen.f_favail < FEW:
            return f"{folder} has room for {seen.f_favail} more files of {seen.f_files}"
    return None
