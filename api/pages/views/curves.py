"""One metric of several jobs as a chart. PURE."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple

from api.pages import formats
from api.pages.charts.lines import ChartAxis, ChartPoint, ChartSeries, LineChart
from keepstep.schemas import MetricPoint
from orchestrator.jobs.model.entities import Job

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
    if by_time:
        xs_by_curve = [_elapsed_seconds(curve) for curve in drawn]
        longest_s = max((max(xs) for xs in xs_by_curve), default=0.0)
        unit_name, x_unit = _choose_time_unit(longest_s)
        x_axis = ChartAxis(f"{unit_name} since the job started", from_zero=True)
    else:
        xs_by_curve = [[float(step) for step, *_ in curve.points] for curve in drawn]
        x_unit = 1
        x_axis = ChartAxis("Step", formats.count)
    # A band shows the lowest and highest values around each mean. Many bands would hide the lines.
    shows_bands = len(drawn) <= MAX_BANDS
    name_counts = Counter(curve.job.name for curve in drawn)
    series = []
    for curve, xs in zip(drawn, xs_by_curve, strict=True):
        points = [
            ChartPoint(x / x_unit, mean, low, high) if shows_bands else ChartPoint(x / x_unit, mean)
            for x, (_, _, mean, low, high) in zip(xs, curve.points, strict=True)
        ]
        job = curve.job
        name = job.name if name_counts[job.name] == 1 else f"{job.name} ({job.id})"
        series.append(ChartSeries(name, points, href=f"/jobs/{job.id}"))
    title = f"{metric} by {'time' if by_time else 'step'}"
    return LineChart(title, x_axis, ChartAxis(metric, log=None), series)


def _choose_time_unit(longest_s: float) -> tuple[str, int]:
    """Return the name and the seconds of the largest unit that fits three times into a run."""
    for name, seconds in UNITS.items():
        if longest_s >= 3 * seconds:
            return name, seconds
    return "Seconds", 1


def _elapsed_seconds(curve: JobCurve) -> list[float]:
    """Return the time of each point, in seconds since the job started."""
    times = [datetime.fromisoformat(at).timestamp() for _, at, *_ in curve.points]
    # A node's clock may be behind the server's.
    start = min(curve.job.started_at or times[0], *times)
    return [at - start for at in times]
