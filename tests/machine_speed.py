"""Time limits that follow the machine, so that a slow or busy one does not fail a test."""

import gc
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

SAMPLE_ADDITIONS = 200_000


def stretch_by_load(limit_s: float) -> float:
    """Return a limit for a wait, multiplied by the number of processes that now compete for each core."""
    load_per_core = os.getloadavg()[0] / len(os.sched_getaffinity(0))
    return limit_s * max(1.0, load_per_core)


@contextmanager
def limit_cpu_time(million_additions: float) -> Iterator[None]:
    """Fail if the block takes this process more CPU time than that many additions in a Python loop. 30 million take about a second."""
    began = time.process_time()
    gc.disable()  # one full collection takes seconds after other tests have imported the frameworks
    try:
        yield
    finally:
        gc.enable()
    used_s = time.process_time() - began

    began = time.thread_time()
    total = 0
    for number in range(SAMPLE_ADDITIONS):
        total += number
    addition_s = (time.thread_time() - began) / SAMPLE_ADDITIONS
    used_millions = used_s / addition_s / 1e6
    assert used_millions < million_additions, f"took as long as {used_millions:.0f} million additions"
