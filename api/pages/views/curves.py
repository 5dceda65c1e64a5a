"""One metric of several jobs as a chart. PURE."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple

from api.pages import formats
from api.pages.charts.lines import ChartAxis, ChartPoint, ChartSeries, LineChart
from keepstep.schemas import MetricPoint
from orchestrator.core.model.entities import Job

MAX_BANDS = 4  # more would hide the lines
UNITS = {"Days": formats.DAY, "Hours": formats.HOUR, "Minutes": formats.MINUTE}


class JobCurve(NamedTuple):
    """One job's points of a metric.

    ``names``: of all the job's metrics. ``problem``: why they could not be read.
    """

    job: Job
    names: Sequence[str] = ()
    points: Sequence[MetricPoint] = ()
    problem: str = ""

    @property
    def first_gap(self) -> int | None:
        """The first step near which the metric was NaN or infinite."""
        return next((step for step, _, mean, _, _ in self.points if mean is None), None)


def build_comparison_chart(
    curves: Sequence[JobCurve], metric: str, by_time: bool = False
) -> LineChart:
    """Chart one metric of several jobs, leaving out those without values.

    Time counts from each job's own start, so that jobs of different days can be compared.
    """
    drawn = [curve for curve in curves if curve.points]
    xs = [
        _elapsed_seconds(curve) if by_time else [float(point[0]) for point in curve.points]
        for curve in drawn
    ]
    axis = ChartAxis("Step", formats.count)
    unit = 1
    if by_time:
        longest = max((max(each) for each in xs), default=0.0)
        word, unit = next(
            ((word, seconds) for word, seconds in UNITS.items() if longest >= 3 * seconds),
            ("Seconds", 1),
        )
        axis = ChartAxis(f"{word} since the job started", from_zero=True)
    namesakes = Counter(curve.job.name for curve in drawn)
    series = []
    for (job, _, found, _), along in zip(drawn, xs, strict=True):
        values = (
            point[2:] if len(drawn) <= MAX_BANDS else (point[2], None, None) for point in found
        )
        points = [
            ChartPoint(x / unit, mean, low, high)
            for x, (mean, low, high) in zip(along, values, strict=True)
        ]
        series.append(
            ChartSeries(
                job.name if namesakes[job.name] == 1 else f"{job.name} ({job.id})",
                points,
                f"/jobs/{job.id}",
            )
        )
    return LineChart(
        f"{metric} by {'time' if by_time else 'step'}", axis, ChartAxis(metric, log=None), series
    )


def _elapsed_seconds(curve: JobCurve) -> list[float]:
    times = [datetime.fromisoformat(point[1]).timestamp() for point in curve.points]
    # A node's clock may be behind the server's.
    start = min(curve.job.started_at or times[0], *times)
    return [at - start for at in times]
