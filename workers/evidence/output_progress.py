"""Tell output of the thread that trains from that of background threads, which keep printing while it hangs."""

from __future__ import annotations

import math
from dataclasses import dataclass

from workers.evidence.activity import waits_for_process

SAME_WRITE_S = 1.0  # the counter and the log may show one write in different samples
LARGE_BYTES = 1 << 20  # between two samples; this much counts without log output, as when a model is saved


@dataclass
class OutputWatch:
    """Tells output of the thread that trains from that of background threads.

    Those keep printing while it hangs. The log does not say who wrote a line, but the kernel
    counts the bytes that each thread writes: ``wchar`` in proc_pid_io(5). Times are monotonic
    seconds."""

    _last: tuple[int, int, int, object] | None = None  # thread, bytes that it wrote, bytes that its process wrote, state of the log
    _wrote_at: float = -math.inf
    _printed_at: float = -math.inf

    def progress_at(self, thread: int, printed: object, now: float) -> float:
        """Return when ``thread`` last showed progress, or -inf. ``printed`` changes whenever the rank's log grows."""
        try:
            own, everyone = _written(f"/proc/{thread}/task/{thread}/io"), _written(f"/proc/{thread}/io")
        except (OSError, ValueError):  # the thread has ended, or this kernel does not count
            return -math.inf
        last, self._last = self._last, (thread, own, everyone, printed)
        if last is None or last[0] != thread:
            return -math.inf
        _, own_before, everyone_before, printed_before = last
        if printed != printed_before:
            self._printed_at = now
        if own - own_before >= LARGE_BYTES:
            return now
        child_printed = printed != printed_before and everyone == everyone_before and waits_for_process(thread)
        if own != own_before or child_printed:
            self._wrote_at = now
        return min(self._wrote_at, self._printed_at) if abs(self._wrote_at - self._printed_at) <= SAME_WRITE_S else -math.inf

    def pause(self) -> None:
        """Forget the last sample, because none are taken for a while."""
        self._last = None


def _written(path: str) -> int:
    with open(path) as file:
        return sum(int(line.split()[1]) for line in file if line.startswith("wchar:"))
