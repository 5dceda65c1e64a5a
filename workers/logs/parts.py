"""The log file of one rank: raw bytes in at most two parts, each with a file of times beside it.

- A full part replaces the older one, ``<name>.1``, and a new one begins. Its first line says how
  many bytes were dropped before.
- A part is also full if the disk has less free space than the part takes. So dropping the older
  part makes room.
- If a new part cannot be created, the old ones stay unchanged.
- A mark replaces bytes that storage did not accept, and gives their number.
"""

from __future__ import annotations

import contextlib
import errno
import os
from pathlib import Path

from workers.logs.timestamps import RECORD, SUFFIX
from workers.storage.folders import LocalFolder

PART_BYTES = 64 << 20  # with its times
MIN_PART_BYTES = 1 << 20  # per part, however small the disk is


def gap_mark(skipped: int) -> bytes:
    return f"\n[keepstep: storage accepted no data, {skipped} bytes are missing here]\n".encode()


class LogParts:
    """Writes and rotates one rank's log. Opens its file at the first write.

    Storage may hang, so use it only from a thread that may block.
    """

    def __init__(self, path: Path) -> None:
        self._folder = LocalFolder(path.parent)
        self._newest = path.name
        self._older = f"{path.name}.1"
        self._file = self._times = -1
        self._stored = 0  # bytes in the newest part and its times
        self._dropped = 0  # bytes in parts that were replaced
        self._skipped = 0  # bytes that are missing at the end of the newest part
        # Sizes of our marks at the start of the older and the newest part.
        self._mark_bytes = [0, 0]

    def write(self, data: bytes, skipped: int, at: int) -> None:
        """Append ``data``, printed ``at`` these Unix nanoseconds.

        ``skipped``: how many bytes before it were lost. If this raises OSError,
        unwritten bytes count as skipped.
        """
        self._skipped += skipped
        rest = memoryview(data)
        try:
            self._make_room(len(data))
            if self._skipped:
                mark = memoryview(gap_mark(self._skipped))
                while mark:
                    mark = mark[self._write(mark, at) :]
                self._skipped = 0
            while rest:
                rest = rest[self._write(rest, at) :]
        finally:
            self._skipped += len(rest)

    def _make_room(self, size: int) -> None:
        if self._file < 0:
            self._folder.make()
            self._file = self._open(self._newest)
        full = size > 0 and self._stored + size + RECORD.size > PART_BYTES
        low_space = self._stored > max(MIN_PART_BYTES, self._free())
        if self._stored and (full or (low_space and not self._drop_older())):
            self._rotate()

    def _open(self, name: str) -> int:
        with self._folder.open(name, "ab") as file:
            return os.dup(file.fileno())

    def _free(self) -> int:
        """Return the free bytes of the file system; a full part's size if it does not
        report them.
        """
        usage = os.fstatvfs(self._file)
        return usage.f_bavail * usage.f_frsize if usage.f_blocks else PART_BYTES

    def _write(self, data: memoryview, at: int) -> int:
        try:
            return self._append(data, at)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT) or not self._drop_older():
                raise
            return self._append(data, at)

    def _drop_older(self) -> bool:
        """Delete the older part to make room. Returns False if that would free too little."""
        size = self._folder.size(self._older) or 0
        if size < MIN_PART_BYTES:
            return False
        self._folder.remove(self._older)
        self._dropped = self._dropped + size - self._mark_bytes[0]
        self._mark_bytes[0] = 0
        self._rotate()
        return True

    def _append(self, data: memoryview, at: int) -> int:
        with contextlib.suppress(OSError):  # output without a time is better than none
            if self._times < 0:
                self._times = self._open(self._newest + SUFFIX)
            # The time goes first, so a reader that sees the bytes also finds it.
            self._stored += os.write(
                self._times, RECORD.pack(os.lseek(self._file, 0, os.SEEK_END), len(data), at)
            )
        written = os.write(self._file, data)
        self._stored += written
        return written

    def close(self) -> None:
        for file in {self._file, self._times} - {-1}:
            # Reports an earlier write error; no further bytes are lost.
            with contextlib.suppress(OSError):
                os.close(file)
        self._file = self._times = -1

    def _rotate(self) -> None:
        new = f"{self._newest}.new"
        file = self._open(new)
        try:
            os.ftruncate(file, 0)
            dropped = self._dropped
            older_bytes = self._folder.size(self._older)
            if older_bytes is not None:
                dropped += older_bytes - self._mark_bytes[0]
            mark = f"[keepstep: {dropped} bytes dropped here]\n".encode() if dropped else b""
            head = os.write(file, mark)
            # In this order, a part never lies beside the times of another.
            self._folder.remove(self._older + SUFFIX)
            self._folder.rename(self._newest, self._older)
            with contextlib.suppress(FileNotFoundError):
                self._folder.rename(self._newest + SUFFIX, self._older + SUFFIX)
            self._folder.rename(new, self._newest)
        except OSError:
            os.close(file)
            raise
        self.close()
        self._file = file
        self._stored = 0
        self._dropped = dropped
        self._mark_bytes = [self._mark_bytes[1], head]
