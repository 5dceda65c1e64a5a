"""Draws attempts, incidents, checkpoints and one metric on a common time axis, as SVG. PURE.

x is in percent and y in pixels, so the chart fills any width while its text keeps its size. Things
that would overlap are drawn once. That limits the size of the markup, however long the job ran.
Times are Unix seconds.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import NamedTuple

from markupsafe import Markup, escape

from api.pages.charts.axes import AxisScale, choose_time_ticks, choose_value_ticks, fit_value_scale

BAR_Y = 46
BAR_HEIGHT = 28
SAVES_Y = 79
CURVE_Y = 112
CURVE_HEIGHT = 150
WIDTH = 1000  # of the layers that stretch
MARK_SLOTS = 40
# The share of the width that a bar needs for its label on a phone.
NAMED = 0.24
NUMBERED = 0.08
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
    axis: AxisScale
    attempts: dict[int, TimelineSpan]
    waits: Sequence[TimelineSpan] = ()
    starts: Sequence[TimelineSpan] = ()
    recoveries: Sequence[TimelineSpan] = ()
    saves: Sequence[float] = ()
    damaged: Sequence[float] = ()
    marks: Sequence[IncidentMarker] = ()
    points: Sequence[TimelinePoint] = ()


def draw_timeline(run: JobTimeline) -> Markup:
    axis = run.axis
    height = CURVE_Y + CURVE_HEIGHT + 8 if run.points else SAVES_Y + 10
    layers = {
        "start": _draw_boxes(axis, run.starts, BAR_Y, height - BAR_Y),
        "again": _draw_boxes(axis, run.recoveries, BAR_Y, height - BAR_Y),
        "queue": _draw_boxes(axis, run.waits, BAR_Y, BAR_HEIGHT),
        "bar": _draw_boxes(axis, run.attempts.values(), BAR_Y, BAR_HEIGHT),
        "seam": _draw_strokes(
            axis, [start for start, _ in run.attempts.values()][1:], BAR_Y, BAR_HEIGHT, apart=10
        ),
        "saved": _draw_strokes(axis, run.saves, SAVES_Y, 7, apart=5),
        "nonfinite": _draw_strokes(
            axis,
            [point.at for point in run.points if point.mean is None],
            CURVE_Y + CURVE_HEIGHT,
            8,
            apart=1,
        ),
    }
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
    paths = "".join(f'<path class="{kind}" d="{path}"/>' for kind, path in layers.items() if path)
    return (
        f'<svg class="stretched" viewBox="0 0 {WIDTH} {height}" preserveAspectRatio="none" '
        f'overflow="visible">{paths}</svg>'
    )


def _draw_at(axis: AxisScale, at: float, y: float, inside: str) -> str:
    return f'<svg x="{axis.percent(at)}" y="{y:.0f}" overflow="visible">{inside}</svg>'


def _draw_boxes(axis: AxisScale, spans: Iterable[TimelineSpan], y: int, height: int) -> str:
    covered = {
        x
        for start, end in spans
        for x in range(round(axis.share(start) * WIDTH), round(axis.share(end) * WIDTH))
    }
    runs = ([*xs] for inside, xs in groupby(range(WIDTH), covered.__contains__) if inside)
    return "".join(f"M{xs[0]} {y}h{len(xs)}v{height}H{xs[0]}z" for xs in runs)


def _draw_strokes(axis: AxisScale, times: Iterable[float], y: int, height: int, apart: int) -> str:
    slots = {x // apart: x for x in (round(axis.share(at) * WIDTH) for at in times)}
    return "".join(f"M{x} {y}v{height}" for x in slots.values())


def _draw_time_grid(axis: AxisScale, height: int) -> Iterator[str]:
    yield '<g class="grid">'
    for number, (at, label) in enumerate(choose_time_ticks(axis)):
        x = axis.percent(at)
        kind = "minor" if number % 2 else "major"
        anchor = "start" if axis.share(at) < 0.06 else "end" if axis.share(at) > 0.94 else "middle"
        yield f'<line class="{kind}" x1="{x}" x2="{x}" y1="18" y2="{height}"/>'
        yield f'<text class="{kind}" x="{x}" y="11" text-anchor="{anchor}">{label}</text>'
    yield "</g>"


def _draw_bar_labels(run: JobTimeline) -> Iterator[str]:
    for number, (start, end) in run.attempts.items():
        width = run.axis.share(end) - run.axis.share(start)
        if width >= NUMBERED:
            word = (
                "Attempt "
                if width >= NAMED
                else '<tspan class="wide">Attempt </tspan>'
                if width >= NAMED / 2
                else ""
            )
            yield (
                f'<text class="on-bar" x="{run.axis.percent(start)}" dx="6" y="{BAR_Y + 21}">'
                f"{word}{number}</text>"
            )


def _draw_curve(run: JobTimeline, height: int) -> Iterator[str]:
    """Draw the means as a line that breaks at NaN, and behind it the range of each point, so that
    no spike is averaged away.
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

    def y(value: float) -> float:
        return round(CURVE_Y + (1 - scale.share(value)) * CURVE_HEIGHT, 1)

    line = ""
    ranges = ""
    joined = False
    for point in run.points:
        x = round(run.axis.share(point.at) * WIDTH, 1)
        if point.mean is not None:
            line += f"L{x:g} {y(point.mean):g}" if joined else f"M{x:g} {y(point.mean):g}h0"
        if (
            point.low is not None
            and point.high is not None
            and (point.mean is None or y(point.low) - y(point.high) > 2)
        ):
            ranges += f"M{x:.0f} {y(point.low):.0f}V{y(point.high):.0f}"
        joined = point.mean is not None
    ticks = choose_value_ticks(scale)
    yield _draw_layers(
        {
            "base": "".join(f"M0 {y(tick)}H{WIDTH}" for tick in ticks),
            "range": ranges,
            "curve": line,
        },
        height,
    )
    last = run.points[-1]
    if last.mean is not None:
        yield _draw_at(run.axis, last.at, y(last.mean), '<circle class="now" r="3.5"/>')
    yield from (f'<text class="value" y="{y(tick) - 4:.0f}">{tick:,.7g}</text>' for tick in ticks)


def _draw_markers(run: JobTimeline) -> Iterator[str]:
    slots = defaultdict[int, list[IncidentMarker]](list)
    for mark in run.marks:
        slots[
            int(run.axis.share(mark.at) * MARK_SLOTS) if len(run.marks) > MARK_SLOTS else len(slots)
        ].append(mark)
    for marks in slots.values():
        mark = max(marks, key=lambda mark: mark.weight)
        text = escape(
            mark.text + (f" {len(marks) - 1:,} more around this time." if marks[1:] else "")
        )
        href = escape(mark.href)
        shape = (
            '<path class="hit" d="M-9-6h18v56H-9z"/><path class="bite" d="M-4 17h8l-4 7z"/>'
            f'<path d="{SHAPES[mark.shape]}"/>'
        )
        yield (
            f'<a class="mark is-{mark.shape}" href="{href}"><title>{text}</title>'
            f"{_draw_at(run.axis, mark.at, 28, shape)}</a>"
        )
