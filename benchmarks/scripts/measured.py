"""The steady training, with KeepStep's stopwatch and hooks switched on and off every few steps. Rank 0 prints a table row.

Separate runs differ by far more than the microseconds that we look for. Neighboring steps of one process do not.
"""

import itertools
import os
import statistics
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from steady import steady

from keepstep.common.stopwatch import STOPWATCH
from keepstep.frameworks.pytorch.timing import TimingHooks
from keepstep.protocol.status_page import StatusPage

BLOCK = 4  # steps between two switches; the first does not count
folder, seconds, step_ms = sys.argv[1], float(sys.argv[2]), int(os.environ["BENCH_STEP_MS"])
dist.init_process_group("gloo")
training, timing = steady(dist.get_rank(), folder), TimingHooks(torch.device("cpu"))
status_page = StatusPage.create(Path(folder) / f"board-{dist.get_rank()}", 0, os.getpid())
batches = iter(torch.utils.data.DataLoader(range(10**9)))


def block(measured: bool) -> list[float]:
    """Return the time and the training thread's CPU time of a typical step, in microseconds."""
    timing.watch({"model": training.model})
    if not measured:
        timing.close()
    ends = []
    for step in range(BLOCK):
        next(batches)
        training.train()
        if measured:
            status_page.times(step, STOPWATCH.finish_step())
        ends.append((time.perf_counter(), time.thread_time()))
    return [statistics.median(b - a for a, b in itertools.pairwise(clock)) * 1e6 for clock in zip(*ends, strict=True)]


orders = itertools.islice(itertools.cycle([(True, False), (False, True)]), max(10, round(seconds * 1000 / step_ms / BLOCK / 2)))
pairs = [{measured: block(measured) for measured in order} for order in orders]
step_us = statistics.median(pair[False][0] for pair in pairs)
cells = [f"{step_us / 1000:.1f} ms"]
for clock in range(2):
    extra = sorted(pair[True][clock] - pair[False][clock] for pair in pairs)
    middle, reach = len(extra) // 2, round(len(extra) ** 0.5)  # the 95 % interval of a median spans about 2 * sqrt(n) values
    cells.append(f"{extra[middle]:.0f} ({extra[middle - reach]:.0f} to {extra[middle + reach]:.0f}), {extra[middle] / step_us:.2%}")
if dist.get_rank() == 0:
    print(f"| {' | '.join(cells)} |")
dist.destroy_process_group()
