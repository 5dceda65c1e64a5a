"""Logs in an object store, which cannot append.

A log is a row of small parts, and we rewrite the newest one as it grows.

- Readers expect that older parts have higher numbers. So the numbers count down, and no part is
  ever renamed.
- Output waits in memory, not on the node's disk. If storage accepts none, we skip output and mark
  the gap.
"""

import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from workers.logs.parts import DROPPED, PART_BYTES, RECORD, SUFFIX, gap_mark
from workers.storage.folders import open_folder

SMALL_PART_BYTES = 512 << 10  # a part with its times ends after the write that reaches this size
FIRST_PART_NUMBER = 999_999
KEPT_PARTS = 2 * PART_BYTES // SMALL_PART_BYTES  # as much as on a disk
WAITING_PARTS = 64  # in memory; then we skip output


@dataclass
class _RemoteLogPart:
    number: int
    data: bytearray = field(default_factory=bytearray)
    times: bytearray = field(default_factory=bytearray)
    stored_bytes: int = -1  # how many bytes of ``data`` are in storage; -1 before the first upload


class RemoteLogParts:
    """The log at ``name`` in a job's folder.

    ``write`` and ``close`` work like those of LogParts, but only ``upload`` touches storage.
    """

    def __init__(self, storage_url: str, name: Path) -> None:
        self._url = storage_url
        self._name = name
        self._lock = threading.Lock()
        self._parts = [_RemoteLogPart(FIRST_PART_NUMBER)]
        self._skipped_bytes = 0

    def write(self, data: bytes, skipped: int, at: int) -> None:
        """Append ``data``, printed ``at`` these Unix nanoseconds, after ``skipped`` lost bytes."""
        with self._lock:
            self._skipped_bytes += skipped
            part = self._parts[-1]
            is_full = len(part.data) + len(part.times) >= SMALL_PART_BYTES
            if data and is_full:
                # Skip the output if too many parts wait for storage, or the numbers have run out.
                is_last_number = part.number == 1
                if len(self._parts) >= WAITING_PARTS or is_last_number:
                    self._skipped_bytes += len(data)
                    return
                part = _RemoteLogPart(part.number - 1)
                self._parts.append(part)
            # There is room, so first tell the reader how much output was lost before ``data``.
            if self._skipped_bytes:
                data = gap_mark(self._skipped_bytes) + data
            if data:
                # Each part has a file of times, with one (offset, length, time) per write.
                part.times += RECORD.pack(len(part.data), len(data), at)
                part.data += data
            self._skipped_bytes = 0

    def close(self) -> None:
        """Do nothing, because no file is open."""

    def upload(self, tick: Callable[[], None]) -> None:
        """Store what is new, and call ``tick`` after each part. Raises the errors of storage."""
        for part in list(self._parts):
            with self._lock:
                if part.stored_bytes == len(part.data):
                    continue
                data = bytes(part.data)
                times = bytes(part.times)
            folder = open_folder(self._url).child(str(self._name.parent))
            name = self._name.name
            # The times go first, so that a reader that sees the bytes also finds their time.
            folder.write(f"{name}.{part.number}{SUFFIX}", [times])
            folder.write(f"{name}.{part.number}", [data])
            # We keep KEPT_PARTS parts, so each new one pushes out the oldest, with a higher number.
            # The very first one stays, and a note replaces the second.
            is_new_part = part.stored_bytes < 0  # it is -1 before the first upload
            expired_number = part.number + KEPT_PARTS
            if is_new_part and expired_number < FIRST_PART_NUMBER:
                folder.remove(f"{name}.{expired_number}{SUFFIX}")
                if expired_number == FIRST_PART_NUMBER - 1:
                    folder.write(f"{name}.{expired_number}", [DROPPED])
                else:
                    folder.remove(f"{name}.{expired_number}")
            part.stored_bytes = len(data)
            tick()
        with self._lock:  # forget the stored parts, except the newest one, which may grow
            self._parts[:-1] = [
                part for part in self._parts[:-1] if part.stored_bytes < len(part.data)
            ]


class RemoteLogs:
    """All logs of one agent. ``home``: the folder at which their paths start."""

    def __init__(self, storage_url: str, home: Path) -> None:
        self._url = storage_url
        self._home = home
        self._logs: dict[Path, RemoteLogParts] = {}
        self._uploading = threading.Lock()  # an older upload must not overtake a newer one

    def parts(self, path: Path) -> RemoteLogParts:
        return self._logs.setdefault(path, RemoteLogParts(self._url, path.relative_to(self._home)))

    def upload(self, tick: Callable[[], None]) -> None:
        """Store what is new. Raises the errors of storage."""
        with self._uploading:
            for log in list(self._logs.values()):
                log.upload(tick)
