"""How fast a job advances, from the timesheets of its attempts. PURE."""

from __future__ import annotations

from dataclasses import dataclass, replace

from workers.contract.timesheet import Bucket, Timesheet

HALF_LIFE_S = 3600.0  # older steps count half as much, so that the pace follows a job that speeds up or slows down
MIN_STEPS = 5
RESIZED = 0.01  # the weight that steps keep when the number of ranks changes
STEPPING = (Bucket.PRODUCTIVE, Bucket.DATA_WAIT, Bucket.COMMUNICATION, Bucket.CHECKPOINT, Bucket.BETWEEN_STEPS)
INTERRUPTED = (Bucket.RECOVERY, Bucket.REPEATED_STEPS, Bucket.MOVING)


@dataclass(frozen=True)
class Progress:
    steps: float = 0.0
    stepping_s: float = 0.0
    interrupted_s: float = 0.0

    def plus(self, other: Progress, weight: float = 1.0) -> Progress:
        return Progress(
            self.steps + weight * other.steps,
            self.stepping_s + weight * other.stepping_s,
            self.interrupted_s + weight * other.interrupted_s,
        )


@dataclass(frozen=True)
class Pace:
    """``total``: over the whole job. ``recent``: the same with less weight on old steps. ``counted``: the part from ``attempt``."""

    total: Progress = Progress()
    recent: Progress = Progress()
    counted: Progress = Progress()
    attempt: int = 0
    ranks: int = 0

    @property
    def seconds_per_step(self) -> float | None:
        """The recent time per step, plus the share that interruptions have added so far. None until there are enough steps."""
        if self.total.steps < MIN_STEPS:
            return None
        return self.recent.stepping_s / self.recent.steps * (1 + self.total.interrupted_s / self.total.stepping_s)

    def after(self, attempt: int, ranks: int, sheet: Timesheet) -> Pace:
        """Return the pace with the steps that are new in ``sheet``."""
        stepping_s, interrupted_s = (sum(sheet.settled.get(bucket, 0.0) for bucket in buckets) for buckets in (STEPPING, INTERRUPTED))
        counted = Progress(max(0, sheet.steps - 1), stepping_s, interrupted_s)  # the first step has its own bucket
        new = counted.plus(self.counted, -1.0) if attempt == self.attempt else counted
        if new.steps < 0:  # a new coordinator counts from an earlier state
            return replace(self, counted=counted)
        if new.steps == 0 or new.stepping_s <= 0:
            return self
        new = replace(new, interrupted_s=max(0.0, new.interrupted_s))
        weight = 0.5 ** (new.stepping_s / HALF_LIFE_S) if ranks == self.ranks else RESIZED
        return Pace(self.total.plus(new), new.plus(self.recent, weight), counted, attempt, ranks)
