"""Enters the folders of a download by descriptor.

A job knows their names, so it can plant links there first, as in /tmp.
"""

from __future__ import annotations

import errno
import os
import re
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from keepstep.client.errors import BadInput
from keepstep.system.compat import HAS_DIR_FD

# macOS lacks O_PATH.
_FOLDER_FLAGS = getattr(os, "O_PATH", os.O_RDONLY) | getattr(os, "O_DIRECTORY", 0)
# With a colon, a name could choose another drive. Windows drops a dot or a space at the end, and
# opens a device for a name like NUL.
_NOT_ON_WINDOWS = re.compile(
    r'[<>:"|?*\x00-\x1f]|[. ](/|$)|(^|/)(CON|PRN|AUX|NUL|COM\d|LPT\d)(\.|/|$)', re.IGNORECASE
)


def can_create(path: str) -> bool:
    """Return whether this system allows a file with this relative path."""
    return HAS_DIR_FD or not _NOT_ON_WINDOWS.search(path)


@contextmanager
def enter_target_folder(top: Path, folder: Path) -> Iterator[int | None]:
    """Create ``folder``, and yield a descriptor of it for ``dir_fd``.

    ``folder`` is at or below ``top``, which the user has chosen. Raises BadInput, OSError. On
    Windows, it yields None, and only notices the links that are already there.
    """
    top.mkdir(parents=True, exist_ok=True)
    if not HAS_DIR_FD:
        if not folder.resolve().is_relative_to(top.resolve()):
            raise BadInput(f"a link leads {folder} out of {top}. Download into a new folder")
        folder.mkdir(parents=True, exist_ok=True)
        yield None
        return
    # Go down one folder at a time, so that each step can refuse a planted link.
    current_fd = os.open(top, _FOLDER_FLAGS)
    try:
        path = top
        for name in folder.relative_to(top).parts:
            path /= name
            child_fd = _open_child(current_fd, path)
            os.close(current_fd)
            current_fd = child_fd
        yield current_fd
    except OSError as error:
        error.filename = str(folder)  # with dir_fd, it has only the last name
        raise
    finally:
        os.close(current_fd)


def _open_child(parent_fd: int, path: Path) -> int:
    """Create and open the last folder of ``path``, and return its descriptor.

    Follow a link there only if no other user could have planted it.
    """
    with suppress(FileExistsError):
        os.mkdir(path.name, dir_fd=parent_fd)
    info = os.fstat(parent_fd)
    belongs_to_other_user = info.st_uid not in (0, os.geteuid())  # root is trusted
    others_can_write = belongs_to_other_user or info.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    flags = _FOLDER_FLAGS | os.O_NOFOLLOW if others_can_write else _FOLDER_FLAGS
    try:
        return os.open(path.name, flags, dir_fd=parent_fd)
    except OSError as error:
        if error.errno in (errno.ENOTDIR, errno.ELOOP):
            raise BadInput(
                f"{path} is a file, or a link that another user may have planted. "
                "Download into a new folder"
            ) from None
        raise
