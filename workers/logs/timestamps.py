"""The format of ``<part>.times``, which says when the bytes of a log's part were printed.

It has one record per write, in the order of their offsets. A byte belongs to the last record that
starts at or before it. If that record ends before the byte, or the file is missing, the byte has no
time.

The times are not inside the log, because a job's output could then be mistaken for a time, and a
progress bar that redraws its line would keep the time of its first write.
"""

from __future__ import annotations

import os
import struct
from bisect import bisect_right
from collections.abc import Sequence
from typing import IO

import numpy as np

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
