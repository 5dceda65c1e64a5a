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
        self._newest_name = path.name
        self._older_name = f"{path.name}.1"
        self._log_fd = -1  # -1 while it is closed
        self._times_fd = -1
        self._stored_bytes = 0  # bytes in the newest part and its times
        self._dropped_bytes = 0  # bytes in parts that were replaced
        self._skipped_bytes = 0  # bytes that are missing at the end of the newest part
        # The sizes of our marks at the start of each part. They are not the rank's output.
        self._older_mark_bytes = 0
        self._newest_mark_bytes = 0

    def write(self, data: bytes, skipped: int, at: int) -> None:
        """Append ``data``, printed ``at`` these Unix nanoseconds.

        ``skipped``: how many bytes before it were lost. If this raises OSError,
        unwritten bytes count as skipped.
        """
        self._skipped_bytes += skipped
        unwritten = memoryview(data)
        try:
            self._make_room(len(data))
            # Before the new data, write a line that says how many bytes are missing at this place.
            if self._skipped_bytes:
                mark = memoryview(gap_mark(self._skipped_bytes))
                while mark:
                    written = self._append_or_make_room(mark, at)
                    mark = mark[written:]
                self._skipped_bytes = 0
            while unwritten:
                written = self._append_or_make_room(unwritten, at)
                unwritten = unwritten[written:]
        finally:
            self._skipped_bytes += len(unwritten)

    def _make_room(self, size: int) -> None:
        """Open the newest part, and begin a new one if it is too large.

        It is too large if it cannot take ``size`` more bytes, or if the disk has less free space
        than the part takes. Even on a small disk, a part may grow to MIN_PART_BYTES.
        """
        if self._log_fd < 0:
            self._folder.make()
            self._log_fd = self._open(self._newest_name)
        is_full = size > 0 and self._stored_bytes + size + RECORD.size > PART_BYTES
        is_disk_short = self._stored_bytes > max(MIN_PART_BYTES, self._measure_free_bytes())
        if not self._stored_bytes:  # a new part would have no more room than this empty one
            return
        # If the disk is short of space, first try to delete the older part. If ``_drop_older``
        # succeeds, it has already begun a new part.
        if is_full or (is_disk_short and not self._drop_older()):
            self._rotate()

    def _open(self, name: str) -> int:
        with self._folder.open(name, "ab") as file:
            return os.dup(file.fileno())

    def _measure_free_bytes(self) -> int:
        """Return the free bytes of the file system, or a full part's size if it reports none."""
        usage = os.fstatvfs(self._log_fd)
        return usage.f_bavail * usage.f_frsize if usage.f_blocks else PART_BYTES

    def _append_or_make_room(self, data: memoryview, at: int) -> int:
        """Append some of ``data``, and return how much. On a full disk, drop the older part."""
        try:
            return self._append(data, at)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT) or not self._drop_older():
                raise
            return self._append(data, at)

    def _drop_older(self) -> bool:
        """Delete the older part to make room, and begin a new one.

        Return False, and do nothing, if that would free too little.
        """
        size = self._folder.size(self._older_name) or 0
        if size < MIN_PART_BYTES:
            return False
        self._folder.remove(self._older_name)
        self._dropped_bytes += size - self._older_mark_bytes
        self._older_mark_bytes = 0
        self._rotate()
        return True

    def _append(self, data: memoryview, at: int) -> int:
        """Write some of ``data`` to the newest part, and return how many bytes were written.

        Also record in the file of times that they were printed ``at`` these Unix nanoseconds.
        """
        with contextlib.suppress(OSError):  # output without a time is better than none
            if self._times_fd < 0:
                self._times_fd = self._open(self._newest_name + SUFFIX)
            # The time goes first, so a reader that sees the bytes also finds their time.
            offset = os.lseek(self._log_fd, 0, os.SEEK_END)
            self._stored_bytes += os.write(self._times_fd, RECORD.pack(offset, len(data), at))
        written = os.write(self._log_fd, data)
        self._stored_bytes += written
        return written

    def close(self) -> None:
        for fd in {self._log_fd, self._times_fd} - {-1}:
            # An error here only reports an earlier write that failed. No further bytes are lost.
            with contextlib.suppress(OSError):
                os.close(fd)
        self._log_fd = -1
        self._times_fd = -1

    def _rotate(self) -> None:
        """Let the newest part replace the older one, and begin a new part."""
        # Prepare the new part under a temporary name, so that a failure leaves the old ones alone.
        new_name = f"{self._newest_name}.new"
        new_fd = self._open(new_name)
        try:
            os.ftruncate(new_fd, 0)
            # The new part begins with a mark: a line that counts all dropped output. That includes
            # the older part, which is replaced now, except for its own mark.
            dropped = self._dropped_bytes
            older_bytes = self._folder.size(self._older_name)
            if older_bytes is not None:
                dropped += older_bytes - self._older_mark_bytes
            mark = f"[keepstep: {dropped} bytes dropped here]\n".encode() if dropped else b""
            mark_bytes = os.write(new_fd, mark)
            # Remove the older times first, so that a reader never pairs a part with the times of
            # another part.
            self._folder.remove(self._older_name + SUFFIX)
            self._folder.rename(self._newest_name, self._older_name)
            with contextlib.suppress(FileNotFoundError):
                self._folder.rename(self._newest_name + SUFFIX, self._older_name + SUFFIX)
            self._folder.rename(new_name, self._newest_name)
        except OSError:
            os.close(new_fd)
            raise
        self.close()
        self._log_fd = new_fd
        self._stored_bytes = 0
        self._dropped_bytes = dropped
        self._older_mark_bytes = self._newest_mark_bytes
        self._newest_mark_bytes = mark_bytes
