"""Enters the folders of a download by descriptor.

A job knows their names, so it can plant links there first, as in /tmp.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from keepstep.client.errors import BadInput
from keepstep.compat import HAS_DIR_FD

_FOLDER = getattr(os, "O_PATH", os.O_RDONLY) | getattr(os, "O_DIRECTORY", 0)  # macOS lacks O_PATH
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
    """Make ``folder``, at or below the user's own choice ``top``, and yield it for ``dir_fd``.

    Raises BadInput, OSError. On Windows, it yields None, and only notices the links that are
    already there.
    """
    top.mkdir(parents=True, exist_ok=True)
    if not HAS_DIR_FD:
        if not folder.resolve().is_relative_to(top.resolve()):
            raise BadInput(f"a link leads {folder} out of {top}. Download into a new folder")
        folder.mkdir(parents=True, exist_ok=True)
        yield None
        return
    current = os.open(top, _FOLDER)
    try:
        path = top
        for name in folder.relative_to(top).parts:
            path /= name
            child = _open_child(current, path)
            os.close(current)
            current = child
        yield current
    except OSError as error:
        error.filename = str(folder)  # with dir_fd, it has only the last name
        raise
    finally:
        os.close(current)


def _open_child(parent: int, path: Path) -> int:
    with suppress(FileExistsError):
        os.mkdir(path.name, dir_fd=parent)
    info = os.fstat(parent)
    others_can_write = info.st_uid not in (0, os.geteuid()) or info.st_mode & 0o022
    flags = _FOLDER | os.O_NOFOLLOW if others_can_write else _FOLDER
    try:
        return os.open(path.name, flags, dir_fd=parent)
    except OSError as error:
        if error.errno in (errno.ENOTDIR, errno.ELOOP):
            raise BadInput(
                f"{path} is a file, or a link that another user may have planted. "
                "Download into a new folder"
            ) from None
        raise
