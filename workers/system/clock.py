"""Clocks for deadlines.

Setting the machine's time does not move them, and they count the time that the machine was
suspended.
"""

import time


class SteadyClock:
    """Unix time at the moment of creation, plus the seconds since then."""

    def __init__(self) -> None:
        self._start = time.time() - seconds_since_boot()

    def now(self) -> float:
        """Unix time in seconds."""
        return self._start + seconds_since_boot()

    def reach(self, at: float) -> None:
        """Move forward to ``at``, the time of another ``SteadyClock``. Never moves back."""
        self._start += max(0.0, at - self.now())


class StallDetector:
    """Measures how long a watcher did not run, because it was stopped or the machine was busy.

    Heartbeats may have arrived in that time, so it must not count toward any deadline. Call
    ``missed_s`` every ``tick_s`` seconds.
    """

    def __init__(self, tick_s: float) -> None:
        self._tick_s = tick_s
        self._called_at = seconds_since_boot()

    def missed_s(self) -> float:
        """Return the seconds missed since the last call; 0 if this call is on time."""
        now = seconds_since_boot()
        late_s = now - self._called_at - self._tick_s
        self._called_at = now
        return late_s if late_s > self._tick_s else 0.0


def seconds_since_boot() -> float:
    """Return the seconds since boot, including time spent suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)
