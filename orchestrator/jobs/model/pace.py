"""How fast a job advances, from the timesheets of its attempts. PURE.

A timesheet is a coordinator's running count of an attempt's steps, and of its seconds by bucket.
Its settled seconds are those whose bucket is certain.
"""

from collections.abc import Sequence
from dataclasses import astuple, dataclass

from workers.contract.messages import Bucket, RankReport, Timesheet
from workers.contract.names import is_concentrated

# Older steps count half as much, so that the pace follows a job that speeds up or slows down.
HALF_LIFE_S = 3600.0
MIN_STEPS = 5
WEIGHT_AFTER_RESIZE = 0.01  # the weight that steps keep when the number of ranks changes
# Interruptions are spread over at least this share of the remaining time, or one early failure
# would predict thousands.
MIN_SAMPLE_SHARE = 0.1
STEPPING = (Bucket.PRODUCTIVE, Bucket.DATA_WAIT, Bucket.COMMUNICATION)
PAUSING = (Bucket.CHECKPOINT, Bucket.BETWEEN_STEPS)
INTERRUPTED = (Bucket.RECOVERY, Bucket.REPEATED_STEPS, Bucket.MOVING)


@dataclass(frozen=True)
class ProgressTotals:
    """A number of steps, and the seconds spent stepping, pausing and interrupted."""

    steps: float = 0.0
    stepping_s: float = 0.0
    pausing_s: float = 0.0
    interrupted_s: float = 0.0

    def plus(self, other: ProgressTotals, weight: float = 1.0) -> ProgressTotals:
        """Return ``self + weight * other``, field by field."""
        pairs = zip(astuple(self), astuple(other), strict=True)
        return ProgressTotals(*(value + weight * added for value, added in pairs))


@dataclass(frozen=True)
class SnapshotLag:
    """How many steps a job would repeat from the snapshots in its nodes' memory.

    ``in_memory``: after the loss of a rank. ``on_peers``: after the loss of a node. None: the
    nodes' memory has no such state.
    """

    in_memory: int | None
    on_peers: int | None
    # One machine has most of the nodes, so ``on_peers`` does not hold for its loss.
    shares_machine: bool = False

    @classmethod
    def of(cls, ranks: Sequence[RankReport]) -> SnapshotLag | None:
        """Return the worst lag among the nodes; None unless all report it.

        Each one counts from its own step, because their reports differ in age.
        """
        # Only the first rank of each node has ``safe``: the steps that a restart would find there.
        node_reports = [rank.safe for rank in ranks if rank.safe]
        node_count = len({rank.node_index for rank in ranks})
        if not node_reports or len(node_reports) < node_count:
            return None

        def find_worst_lag(steps: list[tuple[int, int | None]]) -> int | None:
            """Take a pair of finished and safe step for each node."""
            # A safe step of 0 means that there is none. None means that the node does not matter.
            if any(safe == 0 for _, safe in steps):
                return None
            lags = [max(0, finished - safe) for finished, safe in steps if safe is not None]
            return max(lags, default=None)

        return cls(
            in_memory=find_worst_lag([(node.finished, node.in_memory) for node in node_reports]),
            on_peers=find_worst_lag([(node.finished, node.on_peers) for node in node_reports]),
            shares_machine=is_concentrated([rank.node_name for rank in ranks if rank.safe]),
        )


@dataclass(frozen=True)
class JobPace:
    """How fast a job advances.

    ``total``: over the whole job. ``recent``: the same with less weight on old steps. ``counted``:
    the part from ``attempt``.
    """

    total: ProgressTotals = ProgressTotals()
    recent: ProgressTotals = ProgressTotals()
    counted: ProgressTotals = ProgressTotals()
    attempt: int = 0
    ranks: int = 0
    behind: SnapshotLag | None = None
    saving_share: float | None = None  # of its time that it loses to snapshots and checkpoints
    # For a script that reports no steps; see ``workers.policy.model.group_state.StepProgress``.
    counted_step: int | None = None

    @property
    def steps_per_second(self) -> float | None:
        """The speed of recent steps, without pauses and interruptions; None until it is known."""
        recent = self.recent
        if self.total.steps >= MIN_STEPS and min(recent.steps, recent.stepping_s) > 0:
            return recent.steps / recent.stepping_s
        return None

    def seconds_for(self, steps: int) -> float | None:
        """Return how long more steps will take; None until enough were measured.

        Steps take as long as recent ones. Pauses and interruptions are rare, so they count with
        their average over the whole job.
        """
        total = self.total
        recent = self.recent
        if total.steps < MIN_STEPS or min(total.stepping_s, recent.steps) <= 0:
            return None
        undisturbed_s = steps * (recent.stepping_s / recent.steps + total.pausing_s / total.steps)
        # Interruptions add the share that they have had so far. Without the lower bound on the
        # observed time, one early failure would predict thousands.
        observed_s = max(total.stepping_s + total.pausing_s, MIN_SAMPLE_SHARE * undisturbed_s)
        return undisturbed_s * (1 + total.interrupted_s / observed_s)

    def after(self, attempt: int, ranks: int, timesheet: Timesheet) -> JobPace:
        """Return the pace with what is new in ``timesheet``, the running totals of one attempt."""

        def sum_seconds(buckets: Sequence[Bucket]) -> float:
            return sum(timesheet.settled.get(bucket, 0.0) for bucket in buckets)

        counted = ProgressTotals(
            steps=max(0, timesheet.steps - 1),  # the first step has its own bucket
            stepping_s=sum_seconds(STEPPING),
            pausing_s=sum_seconds(PAUSING),
            interrupted_s=sum_seconds(INTERRUPTED)
            - timesheet.drill_s,  # drills predict no failures
        )
        # ``self.counted`` has what was taken from this sheet before, so only the difference is new.
        added = counted.plus(self.counted, weight=-1.0) if attempt == self.attempt else counted
        # A restarted coordinator may report lower totals than we have counted. Wait until it has
        # caught up.
        if added.steps < 0 or added.stepping_s < 0:
            return self
        # During a recovery, some ranks do not report. So trust their number only with new steps.
        ranks = ranks if added.steps else self.ranks
        # Old steps lose weight with time. After a resize, they say almost nothing about the speed.
        decay = (
            0.5 ** (added.stepping_s / HALF_LIFE_S) if ranks == self.ranks else WEIGHT_AFTER_RESIZE
        )
        return JobPace(
            total=self.total.plus(added),
            recent=added.plus(self.recent, weight=decay),
            counted=counted,
            attempt=attempt,
            ranks=ranks,
        )
