"""PURE: computes the checkpoint interval for ``auto``.

Young's first-order optimum (J. W. Young, "A first order approximation to the optimum checkpoint
interval", Communications of the ACM 17(9), 1974). J. T. Daly ("A higher order estimate of the
optimum checkpoint interval for restart dumps", Future Generation Computer Systems 22(3), 2006)
confirms it if the cost is small compared to the time between failures:

    interval = sqrt(2 x cost x mean time between failures)

``cost`` is the measured duration of a write. Training continues during a write, so the real cost is
lower and the interval is cautious. The interval is at least twice the duration of a write, so that
storage is idle half of the time.

The mean time between failures is (time run + PRIOR_S) / (failures + 1), the mean of a gamma prior
worth one failure in PRIOR_S.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median

PRIOR_S = 86_400.0
FIRST_S = 30.0  # for the first checkpoint, which shows early whether storage works
LEAST_S = 5.0
MOST_S = 3_600.0
WRITES = 5  # the cost is the median of this many newest writes


def mean_time_between_failures(run_s: float, failures: int) -> float:
    """Estimate the seconds between failures. ``run_s``: how long the job has been running."""
    return (max(0.0, run_s) + PRIOR_S) / (failures + 1)


def auto_interval(write_seconds: Sequence[float], run_s: float, failures: int) -> float:
    """Return the seconds from the commit of one checkpoint to the request for the next.

    ``write_seconds``: durations of past writes, oldest first. The job has had ``failures`` in
    ``run_s`` seconds of running.
    """
    if not write_seconds:
        # The first checkpoint comes soon, to show early whether the storage works.
        return FIRST_S
    write_s = median(write_seconds[-WRITES:])
    optimum_s = math.sqrt(2.0 * write_s * mean_time_between_failures(run_s, failures))
    return max(LEAST_S, 2.0 * write_s, min(optimum_s, MOST_S))
