"""The rule for the time between two snapshots, and between two checkpoints. PURE.

The interval that loses the least time to saving and to repeated work is

    sqrt(2 x cost of a save x mean time between failures)

See J. W. Young, Communications of the ACM 17(9), 1974, and J. T. Daly, Future Generation Computer
Systems 22(3), 2006. All times are in seconds.
"""

from __future__ import annotations

import math
from typing import NamedTuple

# Between two failures of one node. Large trainings have reported 260 days (arXiv 2407.21783) and
# 42 days (arXiv 2410.21680). This geometric mean loses at most a tenth more than either's optimum.
NODE_MTBF_S = 105 * 86_400.0
# A job that has run for a time without a failure is expected to run this many times as long.
YOUTH_FACTOR = 30
# Only failures that the job has really had can push saving beyond these shares of its time.
MAX_LOST_SHARE = 0.01
MAX_BUSY_SHARE = 0.1
SERIES_GAPS = 5  # a series of failures is over after this many of its gaps without one

# The share of all failures after which only a checkpoint is left.
MEMORY_LOSS_ON_ONE_NODE = 0.25
MEMORY_LOSS_ON_SEVERAL_NODES = 0.05
# Storage is shared and wears out, so a second of writing counts as this much training.
STORAGE_PRICE = 0.1
FIRST_CHECKPOINT_S = 30.0  # soon, because it proves that the storage works
MIN_CHECKPOINT_S = 60.0
MAX_CHECKPOINT_S = 3_420.0  # an hour, less the steps that pass until ranks follow a request


class SaveCost(NamedTuple):
    """What one save costs."""

    lost_s: float  # by which it delays training
    busy_s: float = 0.0  # for which it then occupies the network or the storage


class FailureRisk(NamedTuple):
    """What is known about a job's next failure."""

    nodes: int
    quiet_s: float  # since its start or its last failure
    recent_gap_s: float | None = None  # the mean time between its recent failures


def young_interval(lost_s: float, mtbf_s: float) -> float:
    """Return the best time between saves, for a mean time between failures of ``mtbf_s``."""
    return math.sqrt(2 * lost_s * mtbf_s)


def choose_interval(cost: SaveCost, risk: FailureRisk, share: float = 1.0) -> float:
    """Return the time between saves that protect against this ``share`` of the failures."""
    assumed_mtbf_s = min(NODE_MTBF_S / risk.nodes, YOUTH_FACTOR * risk.quiet_s)
    rarely_busy_s = cost.busy_s / MAX_BUSY_SHARE
    interval_s = max(
        young_interval(cost.lost_s, assumed_mtbf_s / share),
        cost.lost_s / MAX_LOST_SHARE,
        rarely_busy_s,
    )
    if risk.recent_gap_s is not None and risk.quiet_s < SERIES_GAPS * risk.recent_gap_s:
        interval_s = min(interval_s, young_interval(cost.lost_s, risk.recent_gap_s / share))
    # Two nodes overwrite their only parity, which protects nothing during that write.
    return max(interval_s, rarely_busy_s) if risk.nodes == 2 else interval_s


def choose_checkpoint_interval(cost: SaveCost, risk: FailureRisk) -> float:
    """Return the time from the end of one checkpoint's write to the request for the next.

    ``cost.busy_s`` is the duration of a write. Checkpoints are at most an hour apart, unless a
    write takes over a tenth of that.
    """
    write_s = cost.busy_s
    share = MEMORY_LOSS_ON_ONE_NODE if risk.nodes == 1 else MEMORY_LOSS_ON_SEVERAL_NODES
    best_s = choose_interval(SaveCost(cost.lost_s + STORAGE_PRICE * write_s, write_s), risk, share)
    longest_s = max(MAX_CHECKPOINT_S, write_s / MAX_BUSY_SHARE)
    return max(MIN_CHECKPOINT_S, min(best_s, longest_s) - write_s)
