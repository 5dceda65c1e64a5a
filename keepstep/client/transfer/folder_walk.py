"""Lists all files below a folder as a program that reads them would find them: through links."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path


def walk_files(
    top: Path, broken: Callable[[str], None] = lambda path: None
) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the relative path and the status of each regular file.

    If ``top`` is a file, yield its name. Raises OSError.

    ``broken`` is called with each link that leads nowhere.
    """
    if top.is_file():
        yield top.name, top.stat()
    else:
        yield from _walk_folder(str(top), "", frozenset(), broken)


def _walk_folder(
    folder: str, prefix: str, above: frozenset[tuple[int, int]], broken: Callable[[str], None]
) -> Iterator[tuple[str, os.stat_result]]:
    info = os.stat(folder)
    identity = (info.st_dev, info.st_ino)
    if identity in above:  # a link leads back up
        return
    with os.scandir(folder) as listed:
        entries = sorted(listed, key=lambda entry: entry.name)
    for entry in entries:
        if entry.is_dir():
            yield from _walk_folder(
                entry.path, f"{prefix}{entry.name}/", above | {identity}, broken
            )
        elif entry.is_file():
            yield prefix + entry.name, entry.stat()
        elif entry.is_symlink() and not os.path.exists(entry.path):
            broken(entry.path)
