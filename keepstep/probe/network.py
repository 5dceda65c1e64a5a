"""Times all-reduces of growing size, so that a slow link never gets a large one.

All ranks must run the same collectives. So each decision rests on times that they have exchanged.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median
from time import perf_counter

import numpy as np

from keepstep.frameworks.base import AllReduce

SIZES = tuple(4**power for power in range(8, 14))  # bytes, 64 KiB to 64 MiB
LONG_ENOUGH_S = 0.15  # beyond the latency. The next size would take four times as long
REPEATING_S = 1.0
MOST_REPEATS = 25
LIMIT_S = 5.0  # no larger size begins after this


def measure_network(all_reduce: AllReduce, rank: int, ranks: int) -> tuple[float, float | None]:
    """Return the latency in seconds, and the bus bandwidth in bytes per second.

    That is None if the latency hides it.
    """
    begun = perf_counter()

    def seconds_for(size: int, may_skip_below: float) -> tuple[float, bool]:
        """Return the time of one all-reduce, and whether this size is the last."""
        run = all_reduce(np.zeros(size // 4, np.float32)).run

        def timed() -> float:
            start = perf_counter()
            run()
            return perf_counter() - start

        run()  # compiles, connects, and brings the ranks in step
        once, elapsed = np.median(
            all_gather(all_reduce, rank, ranks, [timed(), perf_counter() - begun]), axis=0
        )
        if once < may_skip_below and elapsed < LIMIT_S:
            return float(once), False
        typical = median(timed() for _ in range(int(np.clip(REPEATING_S / once, 1, MOST_REPEATS))))
        typical = float(np.median(all_gather(all_reduce, rank, ranks, [typical])))
        # A single slow run may have been a hiccup.
        return typical, typical >= may_skip_below or elapsed >= LIMIT_S

    latency, _ = seconds_for(4, 0.0)
    for size in SIZES:
        seconds, is_last = seconds_for(
            size, 0.0 if size == SIZES[-1] else latency + max(latency, LONG_ENOUGH_S)
        )
        if is_last:
            break
    return latency, size * 2 * (ranks - 1) / ranks / (
        seconds - latency
    ) if seconds >= 2 * latency else None


def all_gather(
    all_reduce: AllReduce, rank: int, ranks: int, own: Sequence[float]
) -> list[list[float]]:
    """Return the numbers of all ranks, with the precision of float32."""
    table = np.zeros((ranks, len(own)), np.float32)
    table[rank] = own
    run, read = all_reduce(table.ravel())
    rows: list[list[float]] = read(run()).reshape(table.shape).tolist()
    return rows
