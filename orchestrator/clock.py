"""The server's source of time, which tests and the simulation replace."""

from typing import Protocol


class WallClock(Protocol):
    """The source of the current time."""

    def now(self) -> float:
        """Return Unix time in seconds."""
        ...
