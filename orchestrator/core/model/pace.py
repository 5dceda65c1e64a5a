"""How fast a job advances, from the timesheets of its attempts. PURE."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import astuple, dataclass, replace

from workers.contract.machines import is_concentrated
from workers.contract.messages import RankReport
from workers.contract.timesheet import Bucket, Timesheet

# Older steps count half as much, so that the pace follows a job that speeds up or slows down.
HALF_LIFE_S = 3600.0
MIN_STEPS = 5
RESIZED = 0.01  # the weight that steps keep when the number of ranks changes
# Interruptions are spread over at least this share of the remaining time, or one early failure
# would predict thousands.
SAMPLE = 0.1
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
        return ProgressTotals(
            *(
                own + weight * added
                for own, added in zip(astuple(self), astuple(other), strict=True)
            )
        )


@dataclass(frozen=True)
class SnapshotLag:
    """By how many steps the state lags that survives the loss of a rank, and of a node.

    None: the nodes' memory has no such state.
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
        nodes = [rank.safe for rank in ranks if rank.safe]
        if not nodes or len(nodes) < len({rank.node_index for rank in ranks}):
            return None

        def worst(steps: list[tuple[int, int | None]]) -> int | None:
            lags = [max(0, finished - safe) for finished, safe in steps if safe]
            return max(lags) if lags and all(safe != 0 for _, safe in steps) else None

        return cls(
            worst([(node.finished, node.in_memory) for node in nodes]),
            worst([(node.finished, node.on_peers) for node in nodes]),
            is_concentrated([rank.node_name for rank in ranks if rank.safe]),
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
    # Of the counted timesheet; a coordinator that finds no saved state opens a new one.
    opened_at: float = 0.0
    behind: SnapshotLag | None = None
    # For a script that reports no steps; see ``workers.policy.model.group_state.StepProgress``.
    counted_step: int | None = None

    @property
    def steps_per_second(self) -> float | None:
        """The speed of recent steps, without pauses and interruptions; None until enough were
        measured.
        """
        recent = self.recent
        return (
            recent.steps / recent.stepping_s
            if self.total.steps >= MIN_STEPS and min(recent.steps, recent.stepping_s) > 0
            else None
        )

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
        return undisturbed_s * (
            1
            + total.interrupted_s / max(total.stepping_s + total.pausing_s, SAMPLE * undisturbed_s)
        )

    def after(self, attempt: int, ranks: int, sheet: Timesheet) -> JobPace:
        """Return the pace with what is new in ``sheet``."""
        seconds = (
            sum(sheet.settled.get(bucket, 0.0) for bucket in buckets)
            for buckets in (STEPPING, PAUSING, INTERRUPTED)
        )
        # The first step has its own bucket.
        counted = ProgressTotals(max(0, sheet.steps - 1), *seconds)
        # Drills predict no failures.
        counted = replace(counted, interrupted_s=counted.interrupted_s - sheet.drill_s)
        new = (
            counted.plus(self.counted, -1.0)
            if (attempt, sheet.opened_at) == (self.attempt, self.opened_at)
            else counted
        )
        if new.steps < 0 or new.stepping_s < 0:  # a new coordinator has not caught up yet
            return self
        ranks = ranks if new.steps else self.ranks  # reports are incomplete during a recovery
        weight = 0.5 ** (new.stepping_s / HALF_LIFE_S) if ranks == self.ranks else RESIZED
        return JobPace(
            self.total.plus(new),
            new.plus(self.recent, weight),
            counted,
            attempt,
            ranks,
            sheet.opened_at,
        )
