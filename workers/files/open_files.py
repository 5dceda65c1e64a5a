"""Shows the node of rank 0 which files the ranks on other nodes are writing.

A shared disk does not show that.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable

from workers.storage.folders import open_folder, read_small_file

WRITING = "writing"


class OpenFileLists:
    """One list in the job's storage for each node that has open files.

    Methods block, and raise the errors of storage.
    """

    def __init__(self, storage_url: str, generation: int) -> None:
        self._folder = open_folder(storage_url).child(f"{WRITING}/{generation}")
        self._published = b""

    def publish(self, node: int, names: Iterable[str]) -> None:
        """Store the names of the files that ``node`` is writing, if they have changed."""
        data = os.fsencode("\0".join(sorted(names)))
        if data == self._published:
            return
        if data:
            self._folder.write(str(node), [data])
        else:
            self._folder.remove(str(node))
        self._published = data

    def read(self, among: set[str]) -> set[str]:
        """Return the names in ``among`` of the files that some node is writing."""
        names: set[str] = set()
        for file in self._folder.files():
            # A node removes its list once it has no open files, perhaps since we listed the folder.
            with contextlib.suppress(FileNotFoundError):
                open_on_node = os.fsdecode(read_small_file(self._folder, file.name)).split("\0")
                names |= among.intersection(open_on_node)
        return names
