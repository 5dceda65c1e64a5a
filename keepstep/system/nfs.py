"""Shows this machine what another has just written to a network file system.

An NFS client caches attributes for up to a minute. It also caches the names that it has found or
missed in a folder, until the folder's attributes change. See nfs(5), "Data and metadata coherence".

statx(2) can force it to fetch attributes. Unlike opening a file, that needs no right to read it,
and has no effect on a pipe or a device. Neither function raises: the next access shows any error.
"""

from __future__ import annotations

import ctypes
import os
import struct
import sys
from pathlib import Path

statx = getattr(ctypes.CDLL(None), "statx", None) if sys.platform == "linux" else None
_AT_FDCWD = -100
_FLAGS = 0x2000 | 0x1000 | 0x100  # AT_STATX_FORCE_SYNC, AT_EMPTY_PATH, AT_SYMLINK_NOFOLLOW
_STATX_SIZE = 0x200  # asking for a time would also flush this machine's writes
_STATX_BTIME = 0x800
_RESULT = struct.Struct("=I76xqI164x")  # the mask of valid fields, and the time of birth


def revalidate_entry(folder: int, name: str = "") -> None:
    """Fetch the attributes of ``name`` in an open folder, or else those of the folder itself."""
    if statx is not None:
        statx(folder, os.fsencode(name), _FLAGS, _STATX_SIZE, ctypes.create_string_buffer(256))


def revalidate(path: Path) -> Path:
    """Fetch the attributes of ``path`` and of each folder on the way to it. Return ``path``."""
    absolute = path.absolute()
    for folder in reversed(absolute.parents):
        revalidate_entry(_AT_FDCWD, f"{folder}/")  # the slash follows a link
    revalidate_entry(_AT_FDCWD, str(absolute))
    return path


def read_birth_time(path: str) -> float | None:
    """Return when a file was created, or None if its file system does not say."""
    result = ctypes.create_string_buffer(_RESULT.size)
    if statx is not None:
        statx(_AT_FDCWD, os.fsencode(path), _FLAGS, _STATX_BTIME, result)
    mask, seconds, nanoseconds = _RESULT.unpack(result.raw)
    return seconds + nanoseconds / 1e9 if mask & _STATX_BTIME else None
