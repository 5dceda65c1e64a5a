"""The files with frozen arrays, which the checkpoints of a job share: how we know that one is
valid, and when it may go.

A damaged one ruins all checkpoints that need it. So each generation reads it once in full, and
after that, every check reads the next slice. A note beside the file says how far the checks have
come. Damage removes the note, so the next writer reads all, and writes the file again. It keeps its
name, which repairs the older checkpoints too.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from contextlib import suppress

from keepstep.snapshot.formats.blocks import BLOCK, matches_checksums
from keepstep.snapshot.formats.checkpoint_format import (
    FOLDER,
    FROZEN,
    LARGEST_MANIFEST,
    MANIFEST,
    FileEntry,
    parse_folder_name,
    parse_manifest,
)
from keepstep.snapshot.formats.file_index import checksum_error, parse_index
from keepstep.state.tree import StateError
from workers.storage.folders import CHUNK, LocalFolder, RemoteFolder, open_folder, read_small_file
from workers.storage.owner import read_owner

# A checkpoint checks two: one before it refers to the file, and one when it is read back.
SLICES = 32
NOTE = ".checked"  # suffix of the note, which has [its attempt and generation, the next slice]


class FrozenFiles:
    """The frozen files beside the checkpoint at ``url``, as its attempt and generation see them."""

    def __init__(self, url: str) -> None:
        self.folder = open_folder(frozen_url(url))
        self._reader = url.rpartition(".a")[2]

    def check(self, file: FileEntry, report: Callable[[int], None] = lambda size: None) -> None:
        """Verify the file or its next slice, and ``report`` the bytes of each piece.

        Raises StateError, OSError.
        """
        turn = self._turn(file)
        blocks = -(-(file.bytes - file.index_bytes) // BLOCK)
        if turn is None:
            first = 0
            last = blocks
            next_turn = 0
        else:
            first = blocks * turn // SLICES
            last = blocks * (turn + 1) // SLICES
            next_turn = (turn + 1) % SLICES
        try:
            self._read(file, first * BLOCK, last * BLOCK, report)
        except (StateError, OSError):
            self.distrust(file)
            raise
        # A full disk must not keep old checkpoints from being removed.
        with suppress(StateError, OSError):
            self.folder.write(file.name + NOTE, [json.dumps([self._reader, next_turn]).encode()])

    def distrust(self, file: FileEntry) -> None:
        """Make the next check read the whole file."""
        with suppress(StateError, OSError):
            self.folder.remove(file.name + NOTE)

    def _turn(self, file: FileEntry) -> int | None:
        """Return the next slice, or None if this generation has not read the whole file."""
        with suppress(StateError, OSError, ValueError, TypeError, RecursionError):
            reader, turn = json.loads(read_small_file(self.folder, file.name + NOTE))
            return range(SLICES).index(turn) if reader == self._reader else None
        return None

    def _read(self, file: FileEntry, start: int, end: int, report: Callable[[int], None]) -> None:
        stored_bytes = self.folder.size(file.name)
        if stored_bytes is None:
            raise StateError(f"{file.name} is missing")
        if stored_bytes != file.bytes:
            raise StateError(f"{file.name} has {stored_bytes} bytes instead of {file.bytes}")
        with self.folder.open(file.name) as content:
            # Read the storage, not this machine's page cache.
            if isinstance(self.folder, LocalFolder):
                with suppress(OSError):
                    os.posix_fadvise(content.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            index = file.bytes - file.index_bytes
            content.seek(index)
            sums = parse_index(file, content.read(file.index_bytes)).sums
            content.seek(start)
            for at in range(start, min(end, index), CHUNK):
                size = min(CHUNK, end - at, index - at)
                data = content.read(size)
                if len(data) != size or not matches_checksums(memoryview(data), sums, at):
                    raise checksum_error(file.name)
                report(size)


def frozen_url(checkpoint_url: str) -> str:
    return f"{checkpoint_url.rstrip('/').rpartition('/')[0] or '.'}/{FROZEN}"


def remove_unneeded(storage_url: str, attempt: int) -> None:
    """Delete the frozen files that no checkpoint needs.

    Does nothing while one may be in progress, or once ``attempt`` is replaced. A writer has a file
    in its checkpoint's folder before it looks for a frozen one, so we see every write that counts
    on one. The caller starts no write meanwhile. Raises OSError.
    """
    root = open_folder(storage_url).child(FOLDER)
    names = [file.name for file in root.child(FROZEN).files()]
    if not names:
        return
    owner = read_owner(storage_url)
    if owner is None or owner.attempt != attempt:
        return
    needed = _list_needed_files(root)
    if needed is None:
        return
    for name in names:
        if name.removesuffix(NOTE) not in needed and read_owner(storage_url) == owner:
            root.child(FROZEN).remove(name)


def _list_needed_files(root: LocalFolder | RemoteFolder) -> set[str] | None:
    """Return the names in all manifests, or None if we cannot know what some checkpoint needs.

    Folders with other names count too, because a user may keep a checkpoint by copying or renaming
    it.
    """
    needed: set[str] = set()
    for name in root.folders():
        if parse_folder_name(name) is None and root.child(name).size(MANIFEST) is None:
            continue
        try:
            data = read_small_file(root.child(name), MANIFEST, LARGEST_MANIFEST)
            needed.update(file.name for file in parse_manifest(data).files)
        except (FileNotFoundError, StateError):
            # In progress, too new, or damaged: retention removes that one in its turn.
            return None
    return needed
