"""A rank's log on a disk: raw bytes in two parts and a head, each with a file of times beside it.

- A full part replaces the older one, ``<name>.1``, and a new one begins. Its first line says how
  many bytes were dropped before. If a new part cannot be created, the old ones stay unchanged.
- The log's first lines stay as its head, ``<name>.2``, because scripts print their settings there.
- A part is also full if the disk has less free space than the part takes.
- A mark replaces bytes that storage did not accept, and gives their number.
- Over all generations, a rank's logs take at most RANK_BYTES. We replace whole logs with a note,
  the oldest first, but never the last two before the new generation.

``<part>.times`` has one record per write, in the order of their offsets. A byte belongs to the last
record that starts at or before it. If that record ends before the byte, or the file is missing, the
byte has no time. Inside the log, a job's output could be mistaken for a time.
"""

import contextlib
import errno
import os
import re
import struct
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO

import numpy as np

from workers.storage.folders import LocalFolder, StorageFull

SUFFIX = ".times"
RECORD = struct.Struct("<qqq")  # offset in the part, number of bytes, Unix nanoseconds


def read_times(file: IO[bytes], offsets: Sequence[int]) -> list[int]:
    """Return when the byte at each of the ascending ``offsets`` was printed.

    The times are Unix nanoseconds, and 0 for a byte that has none.
    """
    record_count = file.seek(0, os.SEEK_END) // RECORD.size

    def read_start_of_record(index: int) -> int:
        file.seek(index * RECORD.size)
        return int.from_bytes(file.read(8), "little")

    def find_record(offset: int) -> int:
        return max(0, bisect_right(range(record_count), offset, key=read_start_of_record) - 1)

    first = find_record(offsets[0])
    last = find_record(offsets[-1])
    # A job can write anything into this file, so we read at most one record for each byte.
    wanted_count = 1 + max(0, min(last - first, offsets[-1] - offsets[0]))
    file.seek(first * RECORD.size)
    data = file.read(RECORD.size * wanted_count)
    whole_records = data[: len(data) - len(data) % RECORD.size]
    # An empty record in front catches the offsets that come before the first real one.
    records = np.frombuffer(bytes(RECORD.size) + whole_records, "<i8").reshape(-1, 3)
    record_of_offset = np.searchsorted(records[:, 0], offsets, side="right") - 1
    # A record is three int64: the offset of a write, its length in bytes, and its time.
    starts, lengths, times = records[record_of_offset].T
    return list(np.where(offsets - starts < lengths, times, 0).tolist())


PART_BYTES = 64 << 20  # with its times
MIN_PART_BYTES = 1 << 20  # per part, however small the disk is
HEAD_BYTES = 512 << 10
DROPPED = b"[keepstep: the middle of this log was dropped here]\n"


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
        self._remove_older()
        self._dropped_bytes += size - self._older_mark_bytes
        self._older_mark_bytes = 0
        self._rotate()
        return True

    def _remove_older(self) -> None:
        """Remove the older part with its times. If it has the log's first lines, keep those."""
        head = {}
        for suffix in (SUFFIX, ""):  # so a reader never pairs a part with the times of another
            if not self._dropped_bytes:
                with (
                    contextlib.suppress(OSError),
                    self._folder.open(self._older_name + suffix) as file,
                ):
                    head[suffix] = file.read(HEAD_BYTES)
            self._folder.remove(self._older_name + suffix)
        if "" in head:
            head[""] = (head[""].rpartition(b"\n")[0] or head[""]) + b"\n" + DROPPED
        for suffix, data in head.items():
            with contextlib.suppress(OSError, StorageFull):  # new output matters more
                self._folder.write(f"{self._newest_name}.2{suffix}", [data])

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
            mark = f"[keepstep: {dropped} bytes dropped so far]\n".encode() if dropped else b""
            mark_bytes = os.write(new_fd, mark)
            self._remove_older()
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


RANK_BYTES = 8 * PART_BYTES  # four generations with both parts full
CHECK_BYTES = 1 << 20  # of new output between two checks
REMOVED_NOTE = (
    f"[keepstep: this log was removed, because the logs of a rank may take {RANK_BYTES >> 20} MiB "
    "in total]\n"
).encode()


class RetentionSchedule:
    """Decides when to run ``remove_old_logs``.

    That function looks at every earlier generation. If it ran at each launch, each recovery would
    be slower than the one before.
    """

    def __init__(self) -> None:
        self._ranks: Sequence[int] = ()
        self._printed_bytes = 0

    def take_turn(self, ranks: Sequence[int], printed_bytes: int) -> bool:
        """Return whether to run ``remove_old_logs`` now. If so, remember this check.

        A check is due if the node's ``ranks`` have changed since the last one, or have printed
        CHECK_BYTES since. ``printed_bytes``: all that this node's ranks have printed so far.
        """
        if ranks == self._ranks and printed_bytes - self._printed_bytes < CHECK_BYTES:
            return False
        self._ranks = ranks
        self._printed_bytes = printed_bytes
        return True


def remove_old_logs(home: Path, ranks: Sequence[int], generation: int) -> None:
    """Make room in the job's folder ``home`` for the logs of ``generation``. Raises OSError."""
    generations = _list_generations(LocalFolder(home).child("logs"))
    earlier = [(number, folder) for number, folder in generations if number < generation]
    earlier.sort(key=lambda pair: pair[0], reverse=True)  # the newest first
    for rank in ranks:
        # A log has at most two parts, and the new generation may fill both. The rest of the budget
        # is large enough for the two newest earlier logs, so those always stay.
        remaining_bytes = RANK_BYTES - 2 * PART_BYTES
        log = f"rank-{rank}.log"
        # Beside a log lie its times, and its older part and its head with theirs.
        suffixes = (SUFFIX, f".1{SUFFIX}", ".1", f".2{SUFFIX}", ".2")
        companion_files = [log + suffix for suffix in suffixes]
        for _, folder in earlier:
            size = sum(folder.size(name) or 0 for name in (log, *companion_files))
            remaining_bytes -= size
            # A log that is no larger than our note has already been removed, or would free nothing.
            if remaining_bytes < 0 and size > len(REMOVED_NOTE):
                with folder.open(f"{log}.new", "wb") as new:
                    new.write(REMOVED_NOTE)
                for companion in companion_files:
                    folder.remove(companion)
                # A new inode tells readers that the old log is gone.
                folder.rename(f"{log}.new", log)


def _list_generations(logs: LocalFolder) -> Iterator[tuple[int, LocalFolder]]:
    """Yield the number and the folder of each generation's logs, over all attempts."""
    for attempt in map(logs.child, logs.folders()):
        for name in attempt.folders():
            if re.fullmatch(r"g\d+", name):
                yield int(name[1:]), attempt.child(name)
