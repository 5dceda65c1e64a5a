"""Ranks jobs by the last value of a metric."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from keepstep.schemas import Job, Metric


class RankedJob(NamedTuple):
    """A job with its last value of a metric. ``score`` is None if that is missing or not finite."""

    job: Job
    score: float | None


def read_score(
    job: Job, metric: str, read_values: Callable[[str, Sequence[str]], Iterable[Metric]]
) -> float | None:
    """Return a job's last value of ``metric``. ``read_values``: ``Client.metric_values``."""
    # NaN arrives as text. Trainers report no score that is NaN, so a diverged job would otherwise
    # keep its last good one.
    if isinstance(job["metrics"].get("loss"), str):
        return None
    value = job["metrics"].get(metric)
    # A job shows only the metrics of its last step, and a validation may have been earlier.
    if value is None and job["attempt"]:
        for piece in read_values(job["id"], [metric]):
            _, _, value, _, _ = piece["points"][-1]
    return value if isinstance(value, int | float) else None


def sort_by_score(scored: Iterable[RankedJob], maximize: bool) -> list[RankedJob]:
    """Return the best job first. Jobs that have not succeeded follow, and those without a score."""
    sign = -1 if maximize else 1
    return sorted(
        scored,
        key=lambda one: (
            one.score is None,
            one.job["state"] != "SUCCEEDED",
            sign * (one.score or 0.0),
            one.job["created_at"],
        ),
    )
