"""Lists all files below a folder as a program that reads them would find them: through links."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path


def walk_files(top: Path) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the relative path and the status of each regular file.

    If ``top`` is a file, yield its name. Raises OSError.
    """
    if top.is_file():
        yield top.name, top.stat()
    else:
        yield from _walk_folder(str(top), "", frozenset())


def _walk_folder(
    folder: str,
    prefix: str,
    ancestor_inodes: frozenset[tuple[int, int]],
) -> Iterator[tuple[str, os.stat_result]]:
    """Yield (``prefix`` + relative path, status) for each file below ``folder``, in name order.

    ``ancestor_inodes`` has the (device, inode) of each folder that we have entered on the way here,
    so that a circular link ends the descent. Only regular files count.
    """
    info = os.stat(folder)
    inode = (info.st_dev, info.st_ino)
    if inode in ancestor_inodes:  # a link leads back up
        return
    with os.scandir(folder) as listed:
        entries = sorted(listed, key=lambda entry: entry.name)
    for entry in entries:
        if entry.is_dir():
            yield from _walk_folder(entry.path, f"{prefix}{entry.name}/", ancestor_inodes | {inode})
        elif entry.is_file():
            yield prefix + entry.name, entry.stat()
