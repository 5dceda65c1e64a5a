"""The charts of metrics. PURE.

One has a job's metric, step time and GPUs on one time axis, with its incidents. The other compares
one metric of several jobs.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

from markupsafe import escape

from api.pages import formats
from api.pages.formats import HOUR
from api.pages.views import charts
from api.pages.views.incidents import link_incident, name_incident
from keepstep import schemas
from orchestrator.jobs.model.entities import Attempt, Job

MENU_BYTES = 40_000  # the most HTML that the menu of metrics may have
OPTION_BYTES = 26  # the markup around each name in it
MAX_SHADES = 60  # more would slow the browser down


class TimeSpan(NamedTuple):
    """In Unix seconds."""

    start: float
    end: float

    def overlaps(self, start: float, end: float) -> bool:
        return self.start < end and start < self.end


class CurvePoint(NamedTuple):
    """One step or several. ``mean`` is None if a value was NaN or infinite."""

    step: int
    at: float
    mean: float | None
    low: float | None
    high: float | None


class MetricCurve(NamedTuple):
    """One metric of a job.

    ``names``: of all the job's metrics. ``problem``: why they could not be read.
    """

    name: str = ""
    names: Sequence[str] = ()
    points: Sequence[CurvePoint] = ()
    problem: str = ""

    @property
    def first_gap(self) -> int | None:
        """The first step near which the metric was NaN or infinite."""
        return next((point.step for point in self.points if point.mean is None), None)


def parse_points(points: Sequence[schemas.MetricPoint]) -> list[CurvePoint]:
    return [
        CurvePoint(step, formats.unix(at), mean, low, high) for step, at, mean, low, high in points
    ]


def list_menu(names: Collection[str], chosen: str) -> list[str]:
    """Return the metrics that fit into ``MENU_BYTES``. The longest names are left out."""
    offered = sorted(names, key=lambda name: (name != chosen, len(name)))
    # Each option has its name twice: as its value and as its text.
    sizes = accumulate(2 * len(escape(name).encode()) + OPTION_BYTES for name in offered)
    return sorted(name for name, size in zip(offered, sizes, strict=True) if size <= MENU_BYTES)


def choose_main_metric(names: Collection[str]) -> str | None:
    """Return the name that looks most like the training loss."""
    return min(
        names,
        key=lambda name: (
            name != "loss",
            "loss" not in name.lower(),
            "train" not in name.lower(),
            name,
        ),
        default=None,
    )


def draw_curve(
    name: str, xs: Sequence[float], points: Sequence[CurvePoint], number: int = 0
) -> list[charts.Trace]:
    """Return a metric's band, and its line, which the reader can smooth."""
    lows = [point.low for point in points]
    highs = [point.high for point in points]
    line = charts.draw_line(name, xs, [point.mean for point in points], number, meta="smooth")
    return [charts.draw_band(xs, lows, highs, number), line]


def measure_step_times(
    points: Sequence[CurvePoint], pauses: Sequence[TimeSpan]
) -> dict[float, float]:
    """Return the seconds per step by Unix time, between points that no pause separates."""
    return {
        later.at: float(f"{(later.at - earlier.at) / (later.step - earlier.step):.4g}")
        for earlier, later in pairwise(points)
        if later.step > earlier.step
        and later.at > earlier.at
        and not any(pause.overlaps(earlier.at, later.at) for pause in pauses)
    }


def build_job_chart(
    span: TimeSpan,
    curve: MetricCurve,
    gpus: charts.ChartPanel | None,
    attempts: Sequence[Attempt],
    incidents: Sequence[schemas.Incident],
    job_id: str,
) -> charts.Figure | None:
    """Return the chart of ``span``; None if the job has neither metrics nor GPUs to show."""
    if not attempts or not (curve.points or gpus):
        return None
    outages = {_find_outage(one, span.end, one is incidents[-1]): one for one in incidents}
    outages = {outage: one for outage, one in outages.items() if outage.overlaps(*span)}
    # The job waits or starts from the end of one attempt until the next has started.
    ends = [attempts[0].created_at, *(attempt.ended_at or span.end for attempt in attempts)]
    starts = [*(each.started_at or each.ended_at or span.end for each in attempts), span.end]
    waits = [wait for wait in map(TimeSpan, ends, starts, strict=True) if wait.overlaps(*span)]
    panels = _build_curve_panels(curve, [*waits, *outages]) + ([gpus] if gpus else [])
    shades = [_shade(wait, "var(--edge)") for wait in waits[-MAX_SHADES:]]
    shades += [_shade(outage, "var(--lost)") for outage in [*outages][-MAX_SHADES:]]
    x_axis = charts.TIME_AXIS | {"range": [1000 * span.start, 1000 * span.end]}
    figure = charts.stack_panels(panels, x_axis, shapes=shades, showlegend=False, hovermode="x")
    # The marks get an invisible axis, which puts them along the upper edge of the first panel.
    top = figure["layout"]["yaxis"]["domain"][1]
    figure["layout"]["yaxis9"] = {"domain": [top - 0.04, top], "visible": False, "fixedrange": True}
    figure["data"].append(_mark_incidents(job_id, [*outages.values()]) | {"yaxis": "y9"})
    return figure


def _find_outage(incident: schemas.Incident, now: float, is_newest: bool) -> TimeSpan:
    start = formats.unix(incident["at"])
    if incident["recovered_at"]:
        return TimeSpan(start, formats.unix(incident["recovered_at"]))
    return TimeSpan(start, now if is_newest else start)


def _build_curve_panels(curve: MetricCurve, pauses: Sequence[TimeSpan]) -> list[charts.ChartPanel]:
    if not curve.points:
        return []
    times = [round(1000 * point.at) for point in curve.points]
    band, line = draw_curve(curve.name, times, curve.points)
    line["customdata"] = [point.step for point in curve.points]
    line["hovertemplate"] = "%{y} at step %{customdata:,}<extra></extra>"
    panels = [charts.ChartPanel(curve.name, [band, line], 190, charts.choose_scale(band["y"]))]
    if step_times := measure_step_times(curve.points, pauses):
        seconds = [*step_times.values()]
        times = [round(1000 * at) for at in step_times]
        hover = "%{y} per step<extra></extra>"
        line = charts.draw_line("Step time", times, seconds, hovertemplate=hover)
        y_axis = {"ticksuffix": " s", "range": [0, 1.15 * max(seconds)], "nticks": 4}
        panels.append(charts.ChartPanel("Step time", [line], 70, y_axis))
    return panels


def _shade(span: TimeSpan, color: str) -> dict[str, object]:
    return {
        "type": "rect",
        "x0": 1000 * span.start,
        "x1": 1000 * span.end,
        "yref": "paper",
        "y0": 0,
        "y1": 1,
        "fillcolor": color,
        "line": {"color": color, "width": 1},
        "opacity": 0.25,
    }


def _mark_incidents(job_id: str, incidents: Sequence[schemas.Incident]) -> charts.Trace:
    """Return a mark for each incident. ``links``: where a click on it leads."""
    return {
        "x": [round(1000 * formats.unix(incident["at"])) for incident in incidents],
        "y": [0] * len(incidents),
        "text": [charts.as_label(name_incident(incident)) for incident in incidents],
        "links": [link_incident(job_id, incident) for incident in incidents],
        "mode": "markers",
        "marker": {"symbol": "triangle-down", "size": 12, "color": "var(--lost)"},
        "hovertemplate": "%{text}<br>Click for details<extra></extra>",
        "cliponaxis": False,
    }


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
    longest_s = max((points[-1].at - points[0].at for _, points in drawn), default=0)
    unit, symbol, unit_s = ("hours", "h", HOUR) if longest_s > HOUR / 2 else ("minutes", "min", 60)
    traces = []
    for number, (job, points) in enumerate(drawn):
        start = min(job.started_at or points[0].at, points[0].at)  # a node's clock may be behind
        xs = [round((point.at - start) / unit_s, 6) if by_time else point.step for point in points]
        name = job.name if name_counts[job.name] == 1 else f"{job.name} ({job.id})"
        band, line = draw_curve(name, xs, points, number)
        traces += [band, line] if len(drawn) <= MAX_BANDS else [line]
    scale = charts.choose_scale([value for trace in traces for value in trace["y"]])
    title = f"{metric} by {f'{unit} since the start' if by_time else 'step'}"
    panel = charts.ChartPanel(title, traces, 380, scale | {"fixedrange": False})
    x_axis = {"ticksuffix": f" {symbol}"} if by_time else {"tickformat": ",~f"}
    return charts.stack_panels([panel], x_axis, showlegend=True) if drawn else None
