"""Finds the files in the tar of a checkpoint.

It loads no NumPy, because servers and coordinators use it too.
"""

from __future__ import annotations

import os
import tarfile
from collections.abc import Iterator
from typing import IO, cast

from keepstep.snapshot.formats.checkpoint_format import MANIFEST, MOST_RANKS
from keepstep.state.tree import StateError

MOST_ENTRIES = 3 * MOST_RANKS
HEADER_BYTES = 16384  # of one entry
LONGEST_NAME = 64  # of a checkpoint's files


class _HeaderReader:
    """Gives tarfile only ``allowance`` more bytes.

    It would load a header of any size into memory.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.seek = file.seek
        self.tell = file.tell
        self.allowance = HEADER_BYTES

    def read(self, size: int) -> bytes:
        if not 0 <= size <= self.allowance:
            raise tarfile.ReadError("a header is too large")
        self.allowance -= size
        return self._file.read(size)


def read_tar_members(file: IO[bytes]) -> dict[str, tuple[int, int]]:
    """Return (offset, size) in bytes of each file in the tar of one checkpoint, by name.

    Raises StateError, OSError.
    """
    members: dict[str, tuple[int, int]] = {}
    try:
        for entry in _read_entries(file):
            name = entry.name.rpartition("/")[2]
            if not entry.isfile() or len(name) > LONGEST_NAME:
                continue
            if name == MANIFEST and name in members:
                raise StateError(
                    "this tar file holds several checkpoints. Unpack it, and use the folder of one"
                )
            members[name] = entry.offset_data, entry.size
    except (tarfile.TarError, ValueError, IndexError) as error:
        raise StateError(
            f"it is not a complete tar file ({error}). "
            "Download it again, or unpack it if it is compressed"
        ) from error
    return members


def _read_entries(file: IO[bytes]) -> Iterator[tarfile.TarInfo]:
    """Yield the entries of an untrusted tar, with bounded memory. Raises tarfile.ReadError."""
    file_size = file.seek(0, os.SEEK_END)
    file.seek(0)
    # tarfile would load a header of any size, so this reader gives it only ``allowance`` bytes. We
    # renew that allowance for each entry.
    reader = _HeaderReader(file)
    with tarfile.open(fileobj=cast(IO[bytes], reader), mode="r:") as tar:
        for count, entry in enumerate(iter(tar.next, None), 1):
            if count > MOST_ENTRIES:
                raise tarfile.ReadError(f"it has more than {MOST_ENTRIES} entries")
            # ``tar.offset`` is where the next header starts.
            if not (0 <= entry.size <= file_size and entry.offset_data <= tar.offset <= file_size):
                raise tarfile.ReadError("unexpected end of data")
            yield entry
            reader.allowance = HEADER_BYTES
            vars(tar).update(members=[], pax_headers={})  # tarfile would keep all headers
