"""Verifies and removes the files with frozen arrays, which the checkpoints of a job share.

A damaged one ruins all checkpoints that need it. So each generation reads it once in full, and
after that, every check reads the next slice. A note beside the file says how far the checks have
come. Damage removes the note, so the next writer reads all, and writes the file again. It keeps its
name, which repairs the older checkpoints too.

Frozen arrays are those that training does not change.
"""

import json
import os
from collections.abc import Callable
from contextlib import suppress

from keepstep.snapshot.checkpoint_format import (
    FOLDER,
    FROZEN,
    LARGEST_MANIFEST,
    MANIFEST,
    FileEntry,
    checksum_error,
    parse_folder_name,
    parse_index,
    parse_manifest,
)
from keepstep.snapshot.layout import BLOCK, matches_checksums
from keepstep.state.tree import StateError
from workers.storage.folders import CHUNK, LocalFolder, RemoteFolder, open_folder, read_small_file
from workers.storage.records import read_owner

# The slices of a file. A checkpoint checks two: one before it refers to the file, and one when it
# is read back.
SLICES = 32
NOTE = ".checked"  # suffix of the note, which has [its attempt and generation, the next slice]


class FrozenFiles:
    """The frozen files beside the checkpoint at ``url``, as its attempt and generation see them."""

    def __init__(self, url: str) -> None:
        self.folder = open_folder(frozen_url(url))
        # The folder's name ends with its attempt and generation, after ".a".
        self._generation_id = url.rpartition(".a")[2]

    def check(self, file: FileEntry, report: Callable[[int], None] = lambda size: None) -> None:
        """Verify the whole file if this generation has not done so yet, else only its next slice.

        Calls ``report`` with the size in bytes of each piece that it has read. Raises StateError,
        OSError.
        """
        slice_number = self._read_next_slice_number(file)
        data_bytes = file.bytes - file.index_bytes
        block_count = (data_bytes + BLOCK - 1) // BLOCK
        # There is no note from this generation, so check all blocks.
        if slice_number is None:
            first_block = 0
            end_block = block_count
            next_slice_number = 0
        else:
            first_block = block_count * slice_number // SLICES
            end_block = block_count * (slice_number + 1) // SLICES
            next_slice_number = (slice_number + 1) % SLICES
        try:
            self._verify_range(file, first_block * BLOCK, end_block * BLOCK, report)
        except StateError, OSError:
            self.distrust(file)
            raise
        # The note is optional: a full disk must not keep old checkpoints from being removed.
        with suppress(StateError, OSError):
            self.folder.write(
                file.name + NOTE, [json.dumps([self._generation_id, next_slice_number]).encode()]
            )

    def distrust(self, file: FileEntry) -> None:
        """Make the next check read the whole file."""
        with suppress(StateError, OSError):
            self.folder.remove(file.name + NOTE)

    def _read_next_slice_number(self, file: FileEntry) -> int | None:
        """Return the slice to check next, according to the note beside the file.

        Returns None if the note is missing, malformed or from another generation.
        """
        with suppress(StateError, OSError, ValueError, TypeError, RecursionError):
            note = read_small_file(self.folder, file.name + NOTE)
            generation_id, slice_number = json.loads(note)
            if generation_id == self._generation_id:
                return range(SLICES).index(slice_number)  # ValueError if it is no slice's number
        return None

    def _verify_range(
        self, file: FileEntry, start: int, end: int, report: Callable[[int], None]
    ) -> None:
        """Compare the bytes from ``start`` to ``end`` with the checksums in the file's index.

        The index is at the end of the file. Raises StateError if the file is missing or damaged.
        """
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
            index_start = file.bytes - file.index_bytes
            content.seek(index_start)
            checksums = parse_index(file, content.read(file.index_bytes)).sums
            content.seek(start)
            for offset in range(start, min(end, index_start), CHUNK):
                size = min(CHUNK, end - offset, index_start - offset)
                data = content.read(size)
                if len(data) != size or not matches_checksums(memoryview(data), checksums, offset):
                    raise checksum_error(file.name)
                report(size)


def frozen_url(checkpoint_url: str) -> str:
    """Return the URL of the folder of frozen files, which is beside the checkpoint's folder."""
    parent_url, _, _ = checkpoint_url.rstrip("/").rpartition("/")
    return f"{parent_url or '.'}/{FROZEN}"


def remove_unneeded(storage_url: str, attempt: int) -> None:
    """Delete the frozen files that no checkpoint needs.

    Does nothing while a checkpoint may be in progress, or once a later attempt owns the job's
    folder. A writer puts a file into its checkpoint's folder before it looks for a frozen file, so
    we see every write that relies on one. The caller must start no write meanwhile. Raises OSError.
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
        # Check the owner before each removal, because a successor may have begun to write.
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
            continue  # not a checkpoint
        try:
            data = read_small_file(root.child(name), MANIFEST, LARGEST_MANIFEST)
            needed.update(file.name for file in parse_manifest(data).files)
        except FileNotFoundError, StateError:
            # This checkpoint is in progress, damaged, or from a newer KeepStep, so it may need any
            # file. Retention will remove it in time.
            return None
    return needed
