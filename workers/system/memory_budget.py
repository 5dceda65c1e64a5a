"""Limits the memory of a list whose length and names a job chooses. PURE."""

import sys

ENTRY_BYTES = 128  # of a small object that holds the strings


class ListTooLarge(OSError):
    """A listing exceeds its budget.

    It is an OSError, so that callers do not treat the data as damaged.
    """


def estimate_size(*strings: str) -> int:
    """Return the bytes of memory for one entry of a list. A character takes 1 to 4."""
    return ENTRY_BYTES + sum(map(sys.getsizeof, strings))


class MemoryBudget:
    """Limits the memory for listing the folder at ``url`` to ``limit`` bytes."""

    def __init__(self, url: str, limit: int = sys.maxsize) -> None:
        self._url = url
        self._limit = limit
        self._used = 0

    def charge(self, *strings: str) -> None:
        """Count one entry with these strings. Raises ListTooLarge."""
        self._used += estimate_size(*strings)
        if self._used > self._limit:
            raise ListTooLarge(
                f"listing {self._url} needs more than {self._limit >> 20} MiB of memory; "
                "remove files there"
            )
