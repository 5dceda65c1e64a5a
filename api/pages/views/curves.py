"""One metric of several jobs as a chart. PURE."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from api.pages.formats import HOUR
from api.pages.views import charts
from api.pages.views.job_chart import MetricCurve, draw_curve
from orchestrator.jobs.model.entities import Job

MAX_JOBS = 12
MAX_BANDS = 4  # more would hide the lines


def build_comparison_chart(
    curves: Sequence[tuple[Job, MetricCurve]], metric: str, by_time: bool
) -> charts.Figure | None:
    """Chart one metric of several jobs; None if no job has values.

    Time counts from each job's own start, so that jobs of different days can be compared.
    """
    drawn = [(job, curve.points) for job, curve in curves if curve.points]
    name_counts = Counter(job.name for job, _ in drawn)
    traces = []
    for number, (job, points) in enumerate(drawn):
        start = min(job.started_at or points[0].at, points[0].at)  # a node's clock may be behind
        xs = [round((point.at - start) / HOUR, 6) if by_time else point.step for point in points]
        name = job.name if name_counts[job.name] == 1 else f"{job.name} ({job.id})"
        band, line = draw_curve(name, xs, points, number)
        traces += [band, line] if len(drawn) <= MAX_BANDS else [line]
    scale = charts.choose_scale([value for trace in traces for value in trace["y"]])
    title = f"{metric} by {'hours since the start' if by_time else 'step'}"
    panel = charts.ChartPanel(title, traces, 380, scale | {"fixedrange": False})
    x_axis = {"ticksuffix": " h"} if by_time else {"tickformat": ",~f"}
    return charts.stack_panels([panel], x_axis, showlegend=True) if drawn else None
