"""Keep systemd-tmpfiles out of our folders, and notice when something else removes them."""

from __future__ import annotations

import contextlib
import fcntl
import os
from pathlib import Path


class HeldFolders:
    """Holds a shared lock on each folder, so that systemd-tmpfiles skips all that is in it."""

    def __init__(self) -> None:
        self._descriptors: dict[Path, int] = {}

    def hold(self, *folders: Path) -> None:
        """Lock those of ``folders`` that exist, and release all others."""
        self.release()
        for folder in set(folders):
            with contextlib.suppress(OSError):
                self._descriptors[folder] = os.open(
                    folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
                )
                fcntl.flock(self._descriptors[folder], fcntl.LOCK_SH | fcntl.LOCK_NB)

    def list_removed(self) -> list[Path]:
        """Return the folders that are gone, even if a new one has their name."""
        return [
            folder
            for folder, descriptor in self._descriptors.items()
            if not is_same_file(folder, os.fstat(descriptor))
        ]

    def release(self) -> None:
        while self._descriptors:
            _, descriptor = self._descriptors.popitem()
            os.close(descriptor)


def is_same_file(path: Path, known: os.stat_result) -> bool:
    try:
        return os.path.samestat(path.stat(), known)
    except OSError:
        return False
