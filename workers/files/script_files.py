"""Names the files in a job's folder that belong to its script, and tells them from its code.

A name is a path in the job's folder, such as ``work/best.pt``.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from pathlib import Path

from workers.storage.folders import LocalFolder

SCRIPT_TOPS = ("work", "saved")
# An empty file that is newer than the job's code, and older than all that the job writes.
UNPACKED = ".unpacked"
GIT_FOLDER = "work/.git"  # part of the code, and never a result
MAX_SHOWN_NAMES = 5


def resolve_name(home: Path, path: Path) -> str | None:
    """Return the name of what ``path`` leads to after all links; None outside of SCRIPT_TOPS."""
    name = os.path.relpath(os.path.realpath(path), os.path.realpath(home))
    return name if name.partition("/")[0] in SCRIPT_TOPS else None


def make_written_test(home: LocalFolder) -> Callable[[os.stat_result], bool]:
    """Return a function that says whether a file has changed since the job's code was unpacked.

    An old mtime proves nothing, because a retry inherits checkpoints with theirs.
    """
    marker = home.stat(UNPACKED)
    start_ns = marker.st_mtime_ns if marker else 0
    return lambda info: info.st_ctime_ns > start_ns


def format_file_names(names: Iterable[str]) -> str:
    """Return the first few names for a message, and how many more there are."""
    sorted_names = sorted(names)
    text = ", ".join(sorted_names[:MAX_SHOWN_NAMES])
    if len(sorted_names) > MAX_SHOWN_NAMES:
        text += f" and {len(sorted_names) - MAX_SHOWN_NAMES} more"
    return text
