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

    The bandwidth is None if the latency hides it. All ranks must call this together.
    """
    started_at = perf_counter()

    def time_all_reduce(size: int, long_enough_s: float) -> tuple[float, bool]:
        """Return the seconds of one all-reduce of ``size`` bytes, and whether to stop at this size.

        A size that takes less than ``long_enough_s`` is not worth repeating.
        """
        run = all_reduce(np.zeros(size // 4, np.float32)).run

        def timed() -> float:
            start = perf_counter()
            run()
            return perf_counter() - start

        run()  # compiles, connects, and brings the ranks in step
        # Decide by the medians over all ranks, so that they all take the same branch.
        own_times = [timed(), perf_counter() - started_at]
        once_s, elapsed_s = np.median(all_gather(all_reduce, rank, ranks, own_times), axis=0)
        if once_s < long_enough_s and elapsed_s < LIMIT_S:
            return float(once_s), False
        repeats = int(np.clip(REPEATING_S / once_s, 1, MOST_REPEATS))
        own_median_s = median(timed() for _ in range(repeats))
        typical_s = float(np.median(all_gather(all_reduce, rank, ranks, [own_median_s])))
        # Decide again, because the single slow run may have been a hiccup.
        return typical_s, typical_s >= long_enough_s or elapsed_s >= LIMIT_S

    latency, _ = time_all_reduce(size=4, long_enough_s=0.0)
    # Stop at the first size whose time is well above the latency, or at the largest size.
    for size in SIZES:
        long_enough_s = 0.0 if size == SIZES[-1] else latency + max(latency, LONG_ENOUGH_S)
        seconds, is_last = time_all_reduce(size, long_enough_s)
        if is_last:
            break
    # The bandwidth shows only if the transfer has taken at least as long as the latency.
    if seconds >= 2 * latency:
        # In a ring all-reduce, each rank sends so many bytes.
        bus_bytes = size * 2 * (ranks - 1) / ranks
        return latency, bus_bytes / (seconds - latency)
    return latency, None


def all_gather(
    all_reduce: AllReduce, rank: int, ranks: int, own: Sequence[float]
) -> list[list[float]]:
    """Return the ``own`` numbers of all ranks, with the precision of float32.

    Each rank fills its row of a table of zeros, and the all-reduce sums up the tables.
    """
    table = np.zeros((ranks, len(own)), np.float32)
    table[rank] = own
    run, read = all_reduce(table.ravel())
    rows: list[list[float]] = read(run()).reshape(table.shape).tolist()
    return rows
