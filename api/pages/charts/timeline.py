"""Draws attempts, incidents, checkpoints and one metric on a common time axis, as SVG. PURE.

x is in percent and y in pixels, so the chart fills any width while its text keeps its size. Things
that would overlap are drawn once. That limits the size of the markup, however long the job ran.
Times are Unix seconds. An attempt is one placement of the job on nodes, and an incident is one
failure with its recovery. ``axis.share(time)`` is a position from 0 to 1.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import NamedTuple

from markupsafe import Markup, escape

from api.http.path_prefix import PATH_PREFIX
from api.pages.charts.axes import AxisScale, choose_time_ticks, choose_value_ticks, fit_value_scale

BAR_Y = 46
BAR_HEIGHT = 28
SAVES_Y = 79
CURVE_Y = 112
CURVE_HEIGHT = 150
WIDTH = 1000  # of the layers that stretch
MARK_SLOTS = 40
# The share of the width that an attempt's bar needs on a phone for "Attempt 3", and for just "3".
FULL_LABEL_SHARE = 0.24
NUMBER_LABEL_SHARE = 0.08
SHAPES = {
    "restart": "M-5.5 0h11l-5.5 9z",
    "move": "M-5 0h10v9h-10z",
    "drill": "M0-1l5.5 5.5-5.5 5.5-5.5-5.5z",
    "stop": "M0-.5a5 5 0 1 0 .01 0z",
}
TimelineSpan = tuple[float, float]


class TimelinePoint(NamedTuple):
    """One step or several. ``mean`` is None if a value was NaN or infinite."""

    step: int
    at: float
    mean: float | None
    low: float | None
    high: float | None


class IncidentMarker(NamedTuple):
    """An incident. Of marks that overlap, the one with the highest ``weight`` is drawn."""

    at: float
    shape: str
    href: str
    text: str
    weight: float


@dataclass(frozen=True)
class JobTimeline:
    """Everything that a job's timeline shows. A span is (start, end) in Unix seconds."""

    axis: AxisScale
    attempts: dict[int, TimelineSpan]  # by their numbers
    waits: Sequence[TimelineSpan] = ()
    starts: Sequence[TimelineSpan] = ()
    recoveries: Sequence[TimelineSpan] = ()
    saves: Sequence[float] = ()  # the times of checkpoints
    damaged: Sequence[float] = ()  # the times of damaged checkpoints
    marks: Sequence[IncidentMarker] = ()
    points: Sequence[TimelinePoint] = ()


def draw_timeline(run: JobTimeline) -> Markup:
    """Draw the attempts as a bar, with incidents above it, and checkpoints and the curve below."""
    axis = run.axis
    height = CURVE_Y + CURVE_HEIGHT + 8 if run.points else SAVES_Y + 10
    attempt_starts = [start for start, _ in run.attempts.values()]
    nonfinite_times = [point.at for point in run.points if point.mean is None]
    # Each layer is an SVG path, by its CSS class. Starts and recoveries ("again") shade the chart
    # down to its bottom. A seam separates two attempts. "nonfinite" marks where the metric was NaN.
    layers = {
        "start": _draw_boxes(axis, run.starts, BAR_Y, height - BAR_Y),
        "again": _draw_boxes(axis, run.recoveries, BAR_Y, height - BAR_Y),
        "queue": _draw_boxes(axis, run.waits, BAR_Y, BAR_HEIGHT),
        "bar": _draw_boxes(axis, run.attempts.values(), BAR_Y, BAR_HEIGHT),
        "seam": _draw_strokes(axis, attempt_starts[1:], BAR_Y, BAR_HEIGHT, apart=10),
        "saved": _draw_strokes(axis, run.saves, SAVES_Y, height=7, apart=5),
        "nonfinite": _draw_strokes(
            axis, nonfinite_times, CURVE_Y + CURVE_HEIGHT, height=8, apart=1
        ),
    }
    # A cross marks each damaged checkpoint, up to a limit that keeps the markup small.
    crosses = [
        _draw_at(axis, at, SAVES_Y, '<path class="damaged" d="M-4 0l8 8m0-8l-8 8"/>')
        for at in run.damaged[:MARK_SLOTS]
    ]
    parts = [
        *_draw_time_grid(axis, height),
        _draw_layers(layers, height),
        *_draw_bar_labels(run),
        *crosses,
        *_draw_curve(run, height),
        *_draw_markers(run),
    ]
    return Markup(
        f'<svg class="run" height="{height}" role="group" aria-label="The run over time">'
        f"{''.join(parts)}</svg>"
    )


def _draw_layers(layers: dict[str, str], height: int) -> str:
    """Wrap SVG paths, given by their CSS classes, in a box that stretches to the page's width."""
    paths = "".join(f'<path class="{kind}" d="{path}"/>' for kind, path in layers.items() if path)
    return (
        f'<svg class="stretched" viewBox="0 0 {WIDTH} {height}" preserveAspectRatio="none" '
        f'overflow="visible">{paths}</svg>'
    )


def _draw_at(axis: AxisScale, at: float, y: float, shapes: str) -> str:
    return f'<svg x="{axis.percent(at)}" y="{y:.0f}" overflow="visible">{shapes}</svg>'


def _draw_boxes(axis: AxisScale, spans: Iterable[TimelineSpan], y: int, height: int) -> str:
    """Return an SVG path with a box for each span. Spans that touch share a box."""
    covered_xs: set[int] = set()
    for start, end in spans:
        covered_xs.update(range(round(axis.share(start) * WIDTH), round(axis.share(end) * WIDTH)))
    path = ""
    for is_covered, consecutive_xs in groupby(range(WIDTH), lambda x: x in covered_xs):
        if is_covered:
            xs = list(consecutive_xs)
            path += f"M{xs[0]} {y}h{len(xs)}v{height}H{xs[0]}z"
    return path


def _draw_strokes(axis: AxisScale, times: Iterable[float], y: int, height: int, apart: int) -> str:
    """Return an SVG path with a vertical stroke at each time, at most one per ``apart`` units."""
    xs = (round(axis.share(at) * WIDTH) for at in times)
    x_by_slot = {x // apart: x for x in xs}
    return "".join(f"M{x} {y}v{height}" for x in x_by_slot.values())


def _draw_time_grid(axis: AxisScale, height: int) -> Iterator[str]:
    """Draw a vertical line and a label for each tick of the time axis."""
    yield '<g class="grid">'
    for number, (at, label) in enumerate(choose_time_ticks(axis)):
        x = axis.percent(at)
        # Narrow screens hide the "minor" ticks, which are every second one.
        kind = "minor" if number % 2 else "major"
        # A centered label would stick out at the edges.
        if axis.share(at) < 0.06:
            anchor = "start"
        elif axis.share(at) > 0.94:
            anchor = "end"
        else:
            anchor = "middle"
        yield f'<line class="{kind}" x1="{x}" x2="{x}" y1="18" y2="{height}"/>'
        yield f'<text class="{kind}" x="{x}" y="11" text-anchor="{anchor}">{label}</text>'
    yield "</g>"


def _draw_bar_labels(run: JobTimeline) -> Iterator[str]:
    """Label each attempt's bar with as much of "Attempt N" as fits."""
    for number, (start, end) in run.attempts.items():
        width = run.axis.share(end) - run.axis.share(start)
        if width < NUMBER_LABEL_SHARE:
            continue
        if width >= FULL_LABEL_SHARE:
            word = "Attempt "
        elif width >= FULL_LABEL_SHARE / 2:
            word = '<tspan class="wide">Attempt </tspan>'  # only wide screens show it
        else:
            word = ""
        yield (
            f'<text class="on-bar" x="{run.axis.percent(start)}" dx="6" y="{BAR_Y + 21}">'
            f"{word}{number}</text>"
        )


def _draw_curve(run: JobTimeline, height: int) -> Iterator[str]:
    """Draw the metric's means as a line that breaks at NaN.

    Behind it, a vertical stroke shows each point's range, so that no spike is averaged away.
    """
    values = [
        value
        for point in run.points
        for value in (point.mean, point.low, point.high)
        if value is not None
    ]
    if not values:
        return
    scale = fit_value_scale(values)

    def y_pixel(value: float) -> float:
        return round(CURVE_Y + (1 - scale.share(value)) * CURVE_HEIGHT, 1)

    line = ""
    ranges = ""
    previous_has_mean = False
    for point in run.points:
        x = round(run.axis.share(point.at) * WIDTH, 1)
        if point.mean is not None:
            position = f"{x:g} {y_pixel(point.mean):g}"
            # After a gap, begin a new line. With "h0", even a single point is visible.
            line += f"L{position}" if previous_has_mean else f"M{position}h0"
        if point.low is not None and point.high is not None:
            is_hidden_by_line = (
                point.mean is not None and y_pixel(point.low) - y_pixel(point.high) <= 2
            )
            if not is_hidden_by_line:
                ranges += f"M{x:.0f} {y_pixel(point.low):.0f}V{y_pixel(point.high):.0f}"
        previous_has_mean = point.mean is not None
    # Draw the paths over the grid lines, then a dot at the newest value, and the grid's labels.
    ticks = choose_value_ticks(scale)
    yield _draw_layers(
        {
            "base": "".join(f"M0 {y_pixel(tick)}H{WIDTH}" for tick in ticks),
            "range": ranges,
            "curve": line,
        },
        height,
    )
    last = run.points[-1]
    if last.mean is not None:
        yield _draw_at(run.axis, last.at, y_pixel(last.mean), '<circle class="now" r="3.5"/>')
    yield from (
        f'<text class="value" y="{y_pixel(tick) - 4:.0f}">{tick:,.7g}</text>' for tick in ticks
    )


def _draw_markers(run: JobTimeline) -> Iterator[str]:
    """Draw a link for each incident.

    If there are too many, divide the axis into ``MARK_SLOTS`` equal slots. Each shows only its
    incident with the highest weight, and says how many more it has.
    """
    is_crowded = len(run.marks) > MARK_SLOTS
    slots = defaultdict[int, list[IncidentMarker]](list)
    for number, mark in enumerate(run.marks):
        slot = int(run.axis.share(mark.at) * MARK_SLOTS) if is_crowded else number
        slots[slot].append(mark)
    for marks in slots.values():
        mark = max(marks, key=lambda mark: mark.weight)
        text = mark.text
        if len(marks) > 1:
            text += f" {len(marks) - 1:,} more around this time."
        href = escape(PATH_PREFIX.get() + mark.href)
        # "hit" is an invisible area for the pointer, and "bite" is a notch in the attempt's bar.
        shape = (
            '<path class="hit" d="M-9-6h18v56H-9z"/><path class="bite" d="M-4 17h8l-4 7z"/>'
            f'<path d="{SHAPES[mark.shape]}"/>'
        )
        yield (
            f'<a class="mark is-{mark.shape}" href="{href}"><title>{escape(text)}</title>'
            f"{_draw_at(run.axis, mark.at, 28, shape)}</a>"
        )
