"""Enters the folders of a download by descriptor. A job knows their names, so it can plant links there first, as in /tmp."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from keepstep.client.errors import BadInput

_FOLDER = getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY  # macOS lacks O_PATH


@contextmanager
def enter_target_folder(top: Path, folder: Path) -> Iterator[int]:
    """Make ``folder``, at or below the user's own choice ``top``, and yield it for ``dir_fd``. Raises BadInput, OSError."""
    top.mkdir(parents=True, exist_ok=True)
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
            raise BadInput(f"{path} is a file, or a link that another user may have planted. Download into a new folder") from None
        raise
