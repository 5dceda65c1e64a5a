"""Names the files in a job's folder that belong to its script, and tells them from its code.

A name is a path in the job's folder, such as ``work/best.pt``.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from pathlib import Path

from workers.files.tree import walk_files
from workers.storage.folders import LocalFolder

SCRIPT_TOPS = ("work", "saved")
# An empty file that is newer than the job's code, and older than all that the job writes.
UNPACKED = ".unpacked"
# Only in a copy of the storage: an empty file with the mtime of the first file of the code.
OLDEST_CODE = ".oldest-code"
MAX_SHOWN_NAMES = 5


def resolve_name(home: Path, path: Path) -> str | None:
    """Return the name of what ``path`` leads to after all links; None outside of SCRIPT_TOPS."""
    name = os.path.relpath(os.path.realpath(path), os.path.realpath(home))
    return name if name.partition("/")[0] in SCRIPT_TOPS else None


def read_start_ns(home: LocalFolder) -> int:
    """Return when the job's code was unpacked, by the file system's clock; 0 if it is unknown."""
    marker = home.stat(UNPACKED)
    return marker.st_mtime_ns if marker else 0


def make_written_test(home: LocalFolder) -> Callable[[os.stat_result], bool]:
    """Return a function that says whether the job has written a file in its folder.

    Such a file has changed since the job's start. In a copy of the storage, all ctimes are new, so
    we also rule out the mtimes of the job's code. An old mtime alone proves nothing, because a
    retry inherits checkpoints with theirs.
    """
    start_ns = read_start_ns(home)
    oldest_code = home.stat(OLDEST_CODE)
    code_times = range(oldest_code.st_mtime_ns, start_ns + 1) if oldest_code else range(0)
    return lambda info: info.st_ctime_ns > start_ns and info.st_mtime_ns not in code_times


def mark_code(home: LocalFolder, copy: LocalFolder) -> None:
    """Leave the marker OLDEST_CODE in a ``copy`` of the job's folder."""
    is_written = make_written_test(home)
    code_times_ns = [
        info.st_mtime_ns for _, info in walk_files(home, "work") if not is_written(info)
    ]
    if code_times_ns:
        copy.remove(OLDEST_CODE)
        with copy.open(OLDEST_CODE, "xb") as marker:
            os.utime(marker.fileno(), ns=(min(code_times_ns), min(code_times_ns)))


def format_file_names(names: Iterable[str]) -> str:
    """Return the first few names for a message, and how many more there are."""
    sorted_names = sorted(names)
    text = ", ".join(sorted_names[:MAX_SHOWN_NAMES])
    if len(sorted_names) > MAX_SHOWN_NAMES:
        text += f" and {len(sorted_names) - MAX_SHOWN_NAMES} more"
    return text
