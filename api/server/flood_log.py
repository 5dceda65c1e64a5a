"""Limits log lines that any client can trigger to two per minute, so that a flood does not displace everything else."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter

MINUTE_S = 60.0
NAMED, KNOWN = 5, 1000  # addresses per line, addresses in memory
OTHERS = "other addresses"


class Repeated:
    """Limits a log line that any client can trigger, so that a flood displaces nothing else.

    Logs the first occurrence at once, and a summary of all others a minute later."""

    def __init__(self, log: logging.Logger, what: str) -> None:
        self._log, self._what = log, what
        self._more: Counter[str] = Counter()
        self._summing_up: asyncio.TimerHandle | None = None

    def add(self, address: str) -> None:
        """Record one occurrence. Needs a running event loop."""
        address = address[:45]  # the maximum length of an address; a proxy may forward anything
        if self._summing_up is None:
            self._log.warning("%s: from %s", self._what, address)
            self._summing_up = asyncio.get_running_loop().call_later(MINUTE_S, self._sum_up)
        else:
            self._more[address if address in self._more or len(self._more) < KNOWN else OTHERS] += 1

    def _sum_up(self) -> None:
        self._summing_up = None
        if self._more:
            most = [f"{address} ({count})" for address, count in self._more.most_common(NAMED)]
            rest = [f"{len(self._more) - NAMED} more"] if len(self._more) > NAMED else []
            self._log.warning("%s: %d more times within a minute, from %s", self._what, self._more.total(), ", ".join([*most, *rest]))
            self._more.clear()
