"""Draws several series in one chart, as SVG that needs no script. PURE.

Show it with the macro ``line_chart`` in ``templates/line_chart.html``, and ``static/lines.css``.
That sheet needs no other, so a report can inline it. x is in percent and y in pixels, so the chart
fills any width while its text keeps its size.

Invisible radio buttons cover the plot, one per column. CSS shows the values of the column that has
the pointer or the focus. That gives the keyboard one tab stop and the arrow keys.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby, pairwise
from typing import NamedTuple

from markupsafe import Markup, escape

from api.pages import formats
from api.pages.charts.axes import AxisScale, choose_value_ticks, fit_value_scale

MAX_SERIES = 12
# WIDTH is that of the layer that stretches.
WIDTH = 1000
HEIGHT = 280
COLUMNS = 40
FEW = 16  # up to this many points, each has a symbol and an error bar. More get a band
# Each series has its own symbol, so color is never the only difference. The second six are hollow,
# and their lines dashed.
SHAPES = (
    "M0-4a4 4 0 1 0 .01 0z",
    "M-3.5-3.5h7v7h-7z",
    "M0-5l4.5 8h-9z",
    "M0-5l5 5-5 5-5-5z",
    "M0 5l4.5-8h-9z",
    "M-1.5-5h3v3.5H5v3H1.5V5h-3V1.5H-5v-3h3.5z",
)


class ChartPoint(NamedTuple):
    """One point of a series.

    A ``y`` that is None, NaN or infinite leaves a gap.

    ``marker`` is a word or two that is written at the point.
    """

    x: float
    y: float | None
    low: float | None = None
    high: float | None = None
    marker: str = ""


@dataclass(frozen=True)
class ChartSeries:
    """One named line of a chart.

    ``href`` makes the name a link.

    A ``guide``, such as the ideal speed-up, is a gray dotted line.
    """

    name: str
    points: Sequence[ChartPoint]
    href: str = ""
    guide: bool = False


@dataclass(frozen=True)
class ChartAxis:
    """The label, ticks and scale options of an axis.

    With ``log=None``, y is logarithmic if a peak would flatten the rest.

    Values that are not positive make any axis linear.
    """

    label: str
    format: Callable[[float], str] = formats.number
    ticks: Sequence[float] = ()  # default: round values
    from_zero: bool = False
    log: bool | None = False


@dataclass(frozen=True)
class LineChart:
    """The title, axes and series of a chart."""

    title: str
    x: ChartAxis
    y: ChartAxis
    series: Sequence[ChartSeries]

    def __post_init__(self) -> None:
        if len(self.series) > MAX_SERIES:
            raise ValueError(
                f"a chart shows at most {MAX_SERIES} series, not {len(self.series)}; "
                "choose the most important ones"
            )

    def draw(self) -> ChartDrawing | None:
        """Fit the scales and return the drawing; None if no series has a value."""
        points = [point for series in self.series for point in series.points]
        values = [
            value
            for point in points
            if _is_finite(point.y)
            for value in (point.y, point.low, point.high)
            if _is_finite(value)
        ]
        if not values:
            return None
        return ChartDrawing(
            self,
            _fit_scale(self.x, [point.x for point in points]),
            _fit_scale(self.y, [v for v in values if v is not None]),
        )


@dataclass(frozen=True)
class ChartDrawing:
    """Renders a chart with fitted scales as SVG."""

    chart: LineChart
    x: AxisScale
    y: AxisScale

    def plot(self) -> Markup:
        numbers = range(len(self.chart.series))
        parts = "".join(
            [
                *self._grid(),
                *map(self._series, reversed(numbers)),
                *self._markers(),
                *self._columns(),
            ]
        )
        label = escape(f"{self.chart.title}. The arrow keys move through the values.")
        return Markup(
            f'<svg class="lc-plot" height="{HEIGHT}" role="radiogroup" aria-label="{label}">'
            f"{parts}</svg>"
        )

    def key(self, number: int) -> Markup:
        """Return the sample of a series for the legend."""
        shapes = f'<path class="lc-line" d="M-13 0h26"/>{self._symbol(number)}'
        return Markup(
            f'<svg class="lc-key {self._style(number)}" viewBox="-14 -6 28 12" aria-hidden="true">'
            f"{shapes}</svg>"
        )

    def _style(self, number: int) -> str:
        if self.chart.series[number].guide:
            return "lc-guide"
        return f"lc-c{number % len(SHAPES)}" + " lc-second" * (number >= len(SHAPES))

    def _symbol(self, number: int) -> str:
        return (
            ""
            if self.chart.series[number].guide
            else f'<path class="lc-symbol" d="{SHAPES[number % len(SHAPES)]}"/>'
        )

    def _top(self, value: float | None) -> float:
        return round((1 - self.y.share(value or 0.0)) * HEIGHT, 1)

    def _pair(self, x: float, y: float | None) -> str:
        return f"{round(self.x.share(x) * WIDTH, 1):g} {self._top(y):g}"

    def _at(self, point: ChartPoint, inside: str) -> str:
        return f'<svg x="{self.x.percent(point.x)}" y="{self._top(point.y):g}">{inside}</svg>'

    def _grid(self) -> Iterator[str]:
        yield '<g class="lc-grid" aria-hidden="true">'
        for tick in self.chart.y.ticks or choose_value_ticks(self.y):
            y = self._top(tick)
            label = escape(self.chart.y.format(tick))
            yield (
                f'<line x2="100%" y1="{y}" y2="{y}"/>'
                f'<text x="-10" y="{y + 4}" text-anchor="end">{label}</text>'
            )
        whole = all(point.x % 1 == 0 for series in self.chart.series for point in series.points)
        ticks = self.chart.x.ticks or [
            tick for tick in choose_value_ticks(self.x) if not whole or tick % 1 == 0
        ]
        labels = [self.chart.x.format(tick) for tick in ticks]
        # Characters that fit on a phone.
        crowded = len(labels) * (max(map(len, labels), default=0) + 1) > 36
        for number, (tick, text) in enumerate(zip(ticks, labels, strict=True)):
            x = self.x.percent(tick)
            kind = "lc-minor" if crowded and number % 2 else "lc-major"
            yield f'<line x1="{x}" x2="{x}" y1="{HEIGHT}" y2="{HEIGHT + 5}"/>'
            yield (
                f'<text class="{kind}" x="{x}" y="{HEIGHT + 20}" text-anchor="middle">'
                f"{escape(text)}</text>"
            )
        yield f'<line class="lc-axis" x2="100%" y1="{HEIGHT}" y2="{HEIGHT}"/></g>'

    def _series(self, number: int) -> str:
        points = sorted(self.chart.series[number].points, key=lambda point: point.x)
        runs = [
            [*run] for known, run in groupby(points, lambda point: _is_finite(point.y)) if known
        ]
        known = [point for run in runs for point in run]
        line = "".join(
            "M" + "L".join(self._pair(point.x, point.y) for point in run) + "h0" for run in runs
        )
        if len(points) <= FEW:
            bars = "".join(
                f"M{self._pair(p.x, p.low)}V{self._top(p.high):g}m-5 "
                f"0h10M{self._pair(p.x, p.low)}m-5 0h10"
                for p in known
                if _has_range(p)
            )
            spread = f'<path class="lc-bars" d="{bars}"/>'
            marked = known
        else:
            bands = "".join(
                self._band([*part]) for run in runs for has, part in groupby(run, _has_range) if has
            )
            # Each series starts elsewhere, so that symbols do not hide each other.
            apart = max(1, len(known) // 4)
            spread = f'<path class="lc-band" d="{bands}"/>'
            marked = [*known[apart * (number + 1) // (MAX_SERIES + 1) :: apart], *known[-1:]]
        paths = (
            f'<svg viewBox="0 0 {WIDTH} {HEIGHT}" preserveAspectRatio="none">'
            f'{spread}<path class="lc-line" d="{line}"/></svg>'
        )
        symbols = "".join(self._at(point, self._symbol(number)) for point in marked)
        return f'<g class="lc-series lc-n{number} {self._style(number)}">{paths}{symbols}</g>'

    def _band(self, points: Sequence[ChartPoint]) -> str:
        return (
            "M"
            + "L".join(
                [
                    *(self._pair(p.x, p.high) for p in points),
                    *(self._pair(p.x, p.low) for p in reversed(points)),
                ]
            )
            + "z"
        )

    def _markers(self) -> Iterator[str]:
        for point in (
            point
            for series in self.chart.series
            for point in series.points
            if point.marker and _is_finite(point.y)
        ):
            share = self.x.share(point.x)
            y = 24 if self._top(point.y) < 24 else -14
            anchor = "start" if share < 0.2 else "end" if share > 0.8 else "middle"
            yield self._at(
                point,
                (
                    '<g class="lc-marker"><circle r="9"/>'
                    f'<text y="{y}" text-anchor="{anchor}">{escape(point.marker)}</text></g>'
                ),
            )

    def _columns(self) -> Iterator[str]:
        """Cut the plot into columns around values of x that the series have."""
        xs = sorted({point.x for series in self.chart.series for point in series.points})
        if len(xs) > COLUMNS:
            slots = groupby(xs, lambda x: round(self.x.share(x) * COLUMNS))
            xs = [
                min(inside, key=lambda x: abs(self.x.share(x) * COLUMNS - slot))
                for slot, inside in slots
            ]
        edges = [
            0.0,
            *((self.x.share(left) + self.x.share(right)) / 2 for left, right in pairwise(xs)),
            1.0,
        ]
        group = zlib.crc32(
            repr((self.chart.title, [series.name for series in self.chart.series])).encode()
        )
        shares = [
            [(self.x.share(point.x), point) for point in series.points]
            for series in self.chart.series
        ]
        for x, (left, right) in zip(xs, pairwise(edges), strict=True):
            inside = ([point for share, point in each if left <= share <= right] for each in shares)
            nearest = {
                number: min(points, key=lambda point: abs(point.x - x))
                for number, points in enumerate(inside)
                if points
            }
            label, readout = self._readout(x, nearest)
            button = f'<input type="radio" name="chart-{group}" aria-label="{escape(label)}">'
            area = (
                f'<foreignObject x="{left:.2%}" width="{right - left:.2%}" height="{HEIGHT}">'
                f"{button}</foreignObject>"
            )
            yield (
                f'<g class="lc-column">{area}'
                f'<g class="lc-readout" aria-hidden="true">{readout}</g></g>'
            )

    def _readout(self, x: float, nearest: dict[int, ChartPoint]) -> tuple[str, str]:
        """Return the values of one column as text, and as a box beside a vertical line.

        Each value is that of a real point.
        """
        exact = all(point.x == x for point in nearest.values())
        heading = f"{self.chart.x.label}: {'' if exact else 'about '}{self.chart.x.format(x)}"
        texts = [heading]
        rows = ""
        dots = ""
        for number, point in sorted(
            nearest.items(),
            key=lambda item: self._top(item[1].y) if _is_finite(item[1].y) else math.inf,
        ):
            name = self.chart.series[number].name
            show = self.chart.y.format
            value = show(point.y) if point.y is not None and _is_finite(point.y) else "no value"
            spread = (
                f"{show(point.low or 0.0)} to {show(point.high or 0.0)}"
                if _has_range(point) and point.low != point.high
                else ""
            )
            note = ", ".join(filter(None, (spread, point.marker)))
            texts.append(f"{name}: {value}" + f" ({note})" * bool(note))
            rows += (
                f"{self.key(number)}<span>{escape(name)}</span>"
                f"<b>{escape(value)}</b><small>{escape(note)}</small>"
            )
            if _is_finite(point.y):
                dots += self._at(point, f'<circle class="{self._style(number)}" r="3"/>')
        share = self.x.share(x)
        side, start, width = (
            ("lc-after", share, 1 - share) if share < 0.5 else ("lc-before", 0.0, share)
        )
        box = f'<div class="lc-box {side}"><strong>{escape(heading)}</strong>{rows}</div>'
        line = f'<line x1="{share:.2%}" x2="{share:.2%}" y2="{HEIGHT}"/>'
        return (
            ". ".join(texts),
            (
                f"{line}{dots}"
                f'<foreignObject x="{start:.2%}" width="{width:.2%}" height="{HEIGHT}">'
                f"{box}</foreignObject>"
            ),
        )


def _is_finite(value: float | None) -> bool:
    return value is not None and math.isfinite(value)


def _has_range(point: ChartPoint) -> bool:
    return _is_finite(point.low) and _is_finite(point.high)


def _fit_scale(axis: ChartAxis, values: Sequence[float]) -> AxisScale:
    scale = fit_value_scale([*values, *axis.ticks, *[0.0] * axis.from_zero])
    return (
        scale
        if axis.log is None
        else AxisScale(scale.low, scale.high, log=axis.log and scale.low > 0)
    )
