"""The format of ``<part>.times``, which says when the bytes of a log's part were printed.

It has one record per write, in the order of their offsets. A byte belongs to the last record that
starts at or before it. If that record ends before the byte, or the file is missing, the byte has no
time.

With times inside the log, output could pass for a time, and a progress bar would keep its first.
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
    """Return the time of the byte at each of the ascending ``offsets``, in Unix nanoseconds; 0: it
    has none.
    """

    def start(index: int) -> int:
        file.seek(index * RECORD.size)
        return int.from_bytes(file.read(8), "little")

    indexes = range(file.seek(0, os.SEEK_END) // RECORD.size)
    first, last = (
        max(0, bisect_right(indexes, offset, key=start) - 1) for offset in (offsets[0], offsets[-1])
    )
    file.seek(first * RECORD.size)
    # A job can write anything into this file, so the offsets limit how much we read.
    data = file.read(RECORD.size * (1 + max(0, min(last - first, offsets[-1] - offsets[0]))))
    records = np.frombuffer(
        bytes(RECORD.size) + data[: len(data) - len(data) % RECORD.size], "<i8"
    ).reshape(-1, 3)
    starts, lengths, times = records[np.searchsorted(records[:, 0], offsets, side="right") - 1].T
    return list(np.where(offsets - starts < lengths, times, 0).tolist())
