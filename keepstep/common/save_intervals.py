"""Chooses the time between two snapshots, and between two checkpoints. PURE.

The interval that loses the least time to saving and to repeated work is

    sqrt(2 x cost of a save x mean time between failures)

See J. W. Young, Communications of the ACM 17(9), 1974, and J. T. Daly, Future Generation Computer
Systems 22(3), 2006. All times are in seconds.

A save delays training in ways that no timer around it can see: it takes the GIL, a core, the GPU's
copy engine and the network. So a rank compares its steps during a save with those in between.

The automatic snapshot interval is a power of two. Ranks that switch to another at different times,
or that decide alone, then still have steps in common.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from statistics import fmean, median_low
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
MAX_SNAPSHOT_S = 3_600.0  # whatever a snapshot costs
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


QUIET_STEPS = 64  # the recent steps without a save that we compare with
MEASURED_SAVES = 5  # the cost is the median of this many
WARM_UP_SNAPSHOTS = 2  # the first ones also reserve memory, so they say little about later ones
FEWEST_SNAPSHOTS = 2  # before the first decision; otherwise one slow snapshot would decide
MAX_STEPS_BETWEEN_DECISIONS = 1024


@dataclass
class RunningSave:
    """The steps since a save began."""

    stall_s: float = 0.0  # for which training has visibly waited
    safe_after_s: float = 0.0  # until its round made it safe, if it had one
    steps: int = 0
    seconds: float = 0.0

    def estimate_cost(self, quiet_step_s: float | None) -> SaveCost:
        """Return the cost, given the usual time of a step, if that is known."""
        usual_s = self.seconds - self.stall_s if quiet_step_s is None else self.steps * quiet_step_s
        # A delay beyond the steps' usual time has another cause, such as an evaluation.
        hidden_s = max(0.0, min(self.seconds - self.stall_s - usual_s, usual_s))
        # The save has ended at some time during the last step.
        whole_steps_s = max(0.0, usual_s) * (self.steps - 1) / self.steps
        busy_s = max(whole_steps_s, self.safe_after_s)
        return SaveCost(self.stall_s + hidden_s, busy_s)


class SaveMeter:
    """Measures one kind of save, of which the first ``warm_up`` do not count."""

    def __init__(self, warm_up: int = 0) -> None:
        self.costs: deque[SaveCost] = deque(maxlen=MEASURED_SAVES)
        self.running: RunningSave | None = None
        self.count = -warm_up  # of the finished saves that count

    @property
    def cost(self) -> SaveCost:
        """The typical cost of the recent saves."""
        if not self.costs:
            return SaveCost(0.0)
        lost_times, busy_times = zip(*self.costs, strict=True)
        return SaveCost(median_low(lost_times), median_low(busy_times))

    def assume(self, cost: SaveCost) -> None:
        """Begin with the cost from before a restart, if it was known by then."""
        if cost.lost_s:
            self.costs.extend([cost] * FEWEST_SNAPSHOTS)

    def finish(self, quiet_step_s: float | None) -> None:
        if self.running and self.running.steps:
            self.count += 1
            if self.count > 0:
                self.costs.append(self.running.estimate_cost(quiet_step_s))
        self.running = None


class SnapshotInterval:
    """The snapshot interval ``every``, in steps. It is fixed if given, and automatic otherwise.

    ``risk`` is the job's at the start of this training. All times are in seconds.
    """

    def __init__(self, every: int | None, risk: FailureRisk) -> None:
        self.every = every or 1
        self.auto = every is None
        self._risk = risk
        self.snapshots = SaveMeter(WARM_UP_SNAPSHOTS)
        self.checkpoints = SaveMeter()
        self._quiet_step_times: deque[float] = deque(maxlen=QUIET_STEPS)
        self._steps = 0
        self._age_s = 0.0

    def begin_save(self, is_checkpoint: bool) -> RunningSave:
        """Start to measure a save. The caller adds to the result's ``stall_s``."""
        meter = self.checkpoints if is_checkpoint else self.snapshots
        meter.finish(self._quiet_step_s())
        meter.running = RunningSave()
        return meter.running

    def observe_step(self, seconds: float, has_snapshot_work: bool, has_pin: bool) -> None:
        """Count a step, with the time since the previous one.

        ``has_snapshot_work``: a snapshot is still being copied, or protected by other nodes.
        ``has_pin``: a checkpoint is still being written.
        """
        self._steps += 1
        self._age_s += seconds
        if not (self.snapshots.running or self.checkpoints.running):
            self._quiet_step_times.append(seconds)
        for meter, goes_on in ((self.snapshots, has_snapshot_work), (self.checkpoints, has_pin)):
            if meter.running:
                meter.running.steps += 1
                meter.running.seconds += seconds
                if not goes_on:
                    meter.finish(self._quiet_step_s())

    def _quiet_step_s(self) -> float | None:
        return fmean(self._quiet_step_times) if self._quiet_step_times else None

    @property
    def lost_share(self) -> float:
        """The share of its time that the training now loses to snapshots and checkpoints."""
        if not self._age_s:
            return 0.0
        snapshots_s = self.snapshots.cost.lost_s * self._steps / self.every
        checkpoints_s = self.checkpoints.cost.lost_s * self.checkpoints.count
        return min(1.0, (snapshots_s + checkpoints_s) / self._age_s)

    def decide(self) -> int:
        """Return the best interval, or the current one until enough is measured."""
        if len(self.snapshots.costs) < FEWEST_SNAPSHOTS or not self._age_s:
            return self.every
        interval_s = choose_interval(self.snapshots.cost, self._risk._replace(quiet_s=self._age_s))
        # Use the mean step, because a GPU may run many steps behind its host.
        return round_to_steps(interval_s, step_s=self._age_s / self._steps)


def round_to_steps(interval_s: float, step_s: float) -> int:
    """Return the power of two whose steps take about ``interval_s``, at most MAX_SNAPSHOT_S."""
    nearest = round(math.log2(max(1.0, interval_s / step_s)))
    highest = math.floor(math.log2(max(1.0, MAX_SNAPSHOT_S / step_s)))
    return 1 << min(nearest, highest)


def is_decision_step(steps: int) -> bool:
    """Whether the interval is decided after so many steps: whenever a quarter more have passed."""
    gap = 1 << max(0, steps.bit_length() - 3)
    return steps > 0 and steps % min(gap, MAX_STEPS_BETWEEN_DECISIONS) == 0
