"""Reads the kernel log. Reading /dev/kmsg never blocks, so it needs no child process."""

from __future__ import annotations

import os
import re
import time

from workers.health.tracking import KernelLogLine

RECORD_BYTES = 8192  # the kernel refuses a read that is too short for a record
RECORDS_PER_POLL = 20_000
# Priority, number, microseconds since boot, flags; text.
_RECORD = re.compile(r"^\d+,(\d+),(\d+),[^;\n]*;(.*)", re.MULTILINE)


class KernelLog:
    """Follows the kernel log in /dev/kmsg."""

    def __init__(self) -> None:
        self._descriptor: int | None = None

    def read(self) -> list[KernelLogLine]:
        """Return the lines since the last call; at first, all that the kernel still has.

        Raises OSError.
        """
        if self._descriptor is None:
            self._descriptor = os.open("/dev/kmsg", os.O_RDONLY | os.O_NONBLOCK)
        records = []
        for _ in range(RECORDS_PER_POLL):
            try:
                records.append(os.read(self._descriptor, RECORD_BYTES))
            except BrokenPipeError:
                # The kernel overwrote unread records, and continues with its oldest.
                continue
            except BlockingIOError:
                break
            if not records[-1]:
                # Some containers put /dev/null there.
                raise OSError("/dev/kmsg is not the kernel's log")
        return parse_kmsg(b"".join(records), time.monotonic())

    def close(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None


def parse_kmsg(records: bytes, now: float) -> list[KernelLogLine]:
    """Return the lines in records of /dev/kmsg.

    ``now``: monotonic, like the kernel's timestamps.
    """
    return [
        KernelLogLine(int(number), age_s=now - int(microseconds) / 1e6, text=text)
        for number, microseconds, text in _RECORD.findall(records.decode(errors="replace"))
    ]
