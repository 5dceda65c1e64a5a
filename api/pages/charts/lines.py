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
# Up to this many points, each has a symbol and an error bar. More get a band.
MAX_MARKED_POINTS = 16
PHONE_CHARACTERS = 36  # of tick labels, which fit side by side on a phone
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
        y_values = []
        for point in points:
            if not _is_finite(point.y):
                continue
            for value in (point.y, point.low, point.high):
                if value is not None and math.isfinite(value):
                    y_values.append(value)
        if not y_values:
            return None
        x_values = [point.x for point in points]
        return ChartDrawing(self, _fit_scale(self.x, x_values), _fit_scale(self.y, y_values))


@dataclass(frozen=True)
class ChartDrawing:
    """Renders a chart as SVG, with the fitted scales ``x`` and ``y``.

    In its methods, ``number`` is an index into ``chart.series``.
    """

    chart: LineChart
    x: AxisScale
    y: AxisScale

    def plot(self) -> Markup:
        """Return the whole plot. The first series is drawn last, so that it lies on top."""
        numbers = range(len(self.chart.series))
        parts = "".join(
            [
                *self._draw_grid(),
                *map(self._draw_series, reversed(numbers)),
                *self._draw_markers(),
                *self._draw_columns(),
            ]
        )
        label = escape(f"{self.chart.title}. The arrow keys move through the values.")
        return Markup(
            f'<svg class="lc-plot" height="{HEIGHT}" role="radiogroup" aria-label="{label}">'
            f"{parts}</svg>"
        )

    def key(self, number: int) -> Markup:
        """Return the sample of a series for the legend."""
        shapes = f'<path class="lc-line" d="M-13 0h26"/>{self._draw_symbol(number)}'
        return Markup(
            f'<svg class="lc-key {self._css_classes(number)}" viewBox="-14 -6 28 12" '
            f'aria-hidden="true">{shapes}</svg>'
        )

    def _css_classes(self, number: int) -> str:
        if self.chart.series[number].guide:
            return "lc-guide"
        color_class = f"lc-c{number % len(SHAPES)}"
        if number >= len(SHAPES):  # the colors repeat, with hollow symbols and dashed lines
            return f"{color_class} lc-second"
        return color_class

    def _draw_symbol(self, number: int) -> str:
        if self.chart.series[number].guide:
            return ""
        return f'<path class="lc-symbol" d="{SHAPES[number % len(SHAPES)]}"/>'

    def _y_pixel(self, value: float | None) -> float:
        """Return how many pixels below the top of the plot ``value`` lies."""
        return round((1 - self.y.share(value or 0.0)) * HEIGHT, 1)

    def _path_coordinates(self, x: float, y: float | None) -> str:
        """Return the position of a data point as "X Y", for an SVG path."""
        return f"{round(self.x.share(x) * WIDTH, 1):g} {self._y_pixel(y):g}"

    def _place_at(self, point: ChartPoint, shapes: str) -> str:
        return f'<svg x="{self.x.percent(point.x)}" y="{self._y_pixel(point.y):g}">{shapes}</svg>'

    def _draw_grid(self) -> Iterator[str]:
        """Yield the horizontal grid lines, and the ticks and labels of both axes."""
        yield '<g class="lc-grid" aria-hidden="true">'
        for tick in self.chart.y.ticks or choose_value_ticks(self.y):
            y = self._y_pixel(tick)
            label = escape(self.chart.y.format(tick))
            yield (
                f'<line x2="100%" y1="{y}" y2="{y}"/>'
                f'<text x="-10" y="{y + 4}" text-anchor="end">{label}</text>'
            )
        # If x counts something, such as steps, leave out ticks between whole numbers.
        x_is_integer = all(
            point.x % 1 == 0 for series in self.chart.series for point in series.points
        )
        ticks = self.chart.x.ticks or [
            tick for tick in choose_value_ticks(self.x) if not x_is_integer or tick % 1 == 0
        ]
        labels = [self.chart.x.format(tick) for tick in ticks]
        longest_label = max(map(len, labels), default=0)
        # If the labels don't fit, a phone hides every second one.
        is_crowded = len(labels) * (longest_label + 1) > PHONE_CHARACTERS
        for number, (tick, text) in enumerate(zip(ticks, labels, strict=True)):
            x = self.x.percent(tick)
            kind = "lc-minor" if is_crowded and number % 2 else "lc-major"
            yield f'<line x1="{x}" x2="{x}" y1="{HEIGHT}" y2="{HEIGHT + 5}"/>'
            yield (
                f'<text class="{kind}" x="{x}" y="{HEIGHT + 20}" text-anchor="middle">'
                f"{escape(text)}</text>"
            )
        yield f'<line class="lc-axis" x2="100%" y1="{HEIGHT}" y2="{HEIGHT}"/></g>'

    def _draw_series(self, number: int) -> str:
        """Draw one series: its line, its symbols, and its error bars or band."""
        points = sorted(self.chart.series[number].points, key=lambda point: point.x)
        # A point without a value leaves a gap, which cuts the line into segments.
        segments = _split_at_gaps(points, lambda point: _is_finite(point.y))
        visible_points = [point for segment in segments for point in segment]
        line = "".join(self._line_path(segment) for segment in segments)
        # A few points each get a symbol, and a bar from ``low`` to ``high``. With many, that range
        # becomes a band.
        if len(points) <= MAX_MARKED_POINTS:
            bars = "".join(
                self._error_bar_path(point) for point in visible_points if _has_range(point)
            )
            spread = f'<path class="lc-bars" d="{bars}"/>'
            marked_points = visible_points
        else:
            bands = "".join(
                self._band_path(part)
                for segment in segments
                for part in _split_at_gaps(segment, _has_range)
            )
            spread = f'<path class="lc-band" d="{bands}"/>'
            # Mark about four points and the last one. Each series starts elsewhere, so that
            # symbols do not hide each other.
            stride = max(1, len(visible_points) // 4)
            first = stride * (number + 1) // (MAX_SERIES + 1)
            marked_points = [*visible_points[first::stride], *visible_points[-1:]]
        # The paths stretch with the chart's width. The symbols are placed outside of them, so they
        # keep their shape.
        paths = (
            f'<svg viewBox="0 0 {WIDTH} {HEIGHT}" preserveAspectRatio="none">'
            f'{spread}<path class="lc-line" d="{line}"/></svg>'
        )
        symbols = "".join(
            self._place_at(point, self._draw_symbol(number)) for point in marked_points
        )
        return f'<g class="lc-series lc-n{number} {self._css_classes(number)}">{paths}{symbols}</g>'

    def _line_path(self, points: Sequence[ChartPoint]) -> str:
        """Return the SVG path through ``points``. With "h0", even a single point is a line."""
        return "M" + "L".join(self._path_coordinates(point.x, point.y) for point in points) + "h0"

    def _error_bar_path(self, point: ChartPoint) -> str:
        """Return the SVG path of a vertical bar from ``low`` to ``high``, with caps."""
        bottom = self._path_coordinates(point.x, point.low)
        cap = "m-5 0h10"
        return f"M{bottom}V{self._y_pixel(point.high):g}{cap}M{bottom}{cap}"

    def _band_path(self, points: Sequence[ChartPoint]) -> str:
        """Return the closed SVG path around the area between ``low`` and ``high``."""
        upper_edge = [self._path_coordinates(point.x, point.high) for point in points]
        lower_edge = [self._path_coordinates(point.x, point.low) for point in reversed(points)]
        return "M" + "L".join(upper_edge + lower_edge) + "z"

    def _draw_markers(self) -> Iterator[str]:
        """Yield a ring with a label for each point that has a ``marker``."""
        points = [point for series in self.chart.series for point in series.points]
        for point in points:
            if not point.marker or not _is_finite(point.y):
                continue
            # Keep the label inside the plot: below a point at the top, and away from the sides.
            label_y = 24 if self._y_pixel(point.y) < 24 else -14
            x_share = self.x.share(point.x)
            if x_share < 0.2:
                anchor = "start"
            elif x_share > 0.8:
                anchor = "end"
            else:
                anchor = "middle"
            shapes = (
                '<g class="lc-marker"><circle r="9"/>'
                f'<text y="{label_y}" text-anchor="{anchor}">{escape(point.marker)}</text></g>'
            )
            yield self._place_at(point, shapes)

    def _choose_column_xs(self) -> list[float]:
        """Return the x value that each column stands for. Each is that of a real point."""
        all_xs = sorted({point.x for series in self.chart.series for point in series.points})
        if len(all_xs) <= COLUMNS:
            return all_xs
        # There are too many, so keep the one nearest to each of the evenly spaced slots.
        slots = groupby(all_xs, lambda x: round(self.x.share(x) * COLUMNS))
        return [
            min(xs_in_slot, key=lambda x: abs(self.x.share(x) * COLUMNS - slot))
            for slot, xs_in_slot in slots
        ]

    def _draw_columns(self) -> Iterator[str]:
        """Cut the plot into invisible columns, which show their values on hover or focus."""
        column_xs = self._choose_column_xs()
        # Neighboring columns meet halfway between their x values. Positions are shares of the
        # width, from 0 to 1.
        midpoints = [
            (self.x.share(left) + self.x.share(right)) / 2 for left, right in pairwise(column_xs)
        ]
        edges = [0.0, *midpoints, 1.0]
        # Each chart of a page needs its own name for its radio buttons.
        identity = (self.chart.title, [series.name for series in self.chart.series])
        radio_group = zlib.crc32(repr(identity).encode())
        placed_points_by_series = [
            [(self.x.share(point.x), point) for point in series.points]
            for series in self.chart.series
        ]
        for x, (left, right) in zip(column_xs, pairwise(edges), strict=True):
            nearest_by_series = {}
            for number, placed_points in enumerate(placed_points_by_series):
                in_column = [point for share, point in placed_points if left <= share <= right]
                if in_column:
                    nearest_by_series[number] = min(in_column, key=lambda point: abs(point.x - x))
            label, readout = self._draw_readout(x, nearest_by_series)
            button = f'<input type="radio" name="chart-{radio_group}" aria-label="{escape(label)}">'
            area = (
                f'<foreignObject x="{left:.2%}" width="{right - left:.2%}" height="{HEIGHT}">'
                f"{button}</foreignObject>"
            )
            yield (
                f'<g class="lc-column">{area}'
                f'<g class="lc-readout" aria-hidden="true">{readout}</g></g>'
            )

    def _draw_readout(self, x: float, nearest_by_series: dict[int, ChartPoint]) -> tuple[str, str]:
        """Return the values of one column twice: as text for screen readers, and as SVG.

        ``nearest_by_series``: by the number of a series, its point that is nearest to ``x``.
        """

        def position_from_top(number: int) -> float:
            y = nearest_by_series[number].y
            return self._y_pixel(y) if _is_finite(y) else math.inf

        is_exact = all(point.x == x for point in nearest_by_series.values())
        heading = f"{self.chart.x.label}: {'' if is_exact else 'about '}{self.chart.x.format(x)}"
        sentences = [heading]
        rows = ""
        dots = ""
        for number in sorted(nearest_by_series, key=position_from_top):
            point = nearest_by_series[number]
            name = self.chart.series[number].name
            value, note = self._describe_point(point)
            sentences.append(f"{name}: {value} ({note})" if note else f"{name}: {value}")
            rows += (
                f"{self.key(number)}<span>{escape(name)}</span>"
                f"<b>{escape(value)}</b><small>{escape(note)}</small>"
            )
            if _is_finite(point.y):
                dots += self._place_at(
                    point, f'<circle class="{self._css_classes(number)}" r="3"/>'
                )
        share = self.x.share(x)
        line = f'<line x1="{share:.2%}" x2="{share:.2%}" y2="{HEIGHT}"/>'
        box = _draw_box_beside(share, f"<strong>{escape(heading)}</strong>{rows}")
        return ". ".join(sentences), f"{line}{dots}{box}"

    def _describe_point(self, point: ChartPoint) -> tuple[str, str]:
        """Return the point's value as text, and a note with its range and its marker."""
        format_y = self.chart.y.format
        value = format_y(point.y) if point.y is not None and _is_finite(point.y) else "no value"
        notes = []
        if _has_range(point) and point.low != point.high:
            notes.append(f"{format_y(point.low or 0.0)} to {format_y(point.high or 0.0)}")
        if point.marker:
            notes.append(point.marker)
        return value, ", ".join(notes)


def _draw_box_beside(x_share: float, content: str) -> str:
    """Draw a box of HTML beside the position ``x_share``, on the side that has more space."""
    if x_share < 0.5:
        side = "lc-after"
        start = x_share
        width = 1 - x_share
    else:
        side = "lc-before"
        start = 0.0
        width = x_share
    return (
        f'<foreignObject x="{start:.2%}" width="{width:.2%}" height="{HEIGHT}">'
        f'<div class="lc-box {side}">{content}</div></foreignObject>'
    )


def _split_at_gaps(
    points: Sequence[ChartPoint], is_kept: Callable[[ChartPoint], bool]
) -> list[list[ChartPoint]]:
    """Return the runs of consecutive points that satisfy ``is_kept``."""
    return [list(run) for kept, run in groupby(points, is_kept) if kept]


def _is_finite(value: float | None) -> bool:
    return value is not None and math.isfinite(value)


def _has_range(point: ChartPoint) -> bool:
    return _is_finite(point.low) and _is_finite(point.high)


def _fit_scale(axis: ChartAxis, values: Sequence[float]) -> AxisScale:
    """Return a scale that covers ``values`` and the axis's ticks."""
    covered = [*values, *axis.ticks]
    if axis.from_zero:
        covered.append(0.0)
    scale = fit_value_scale(covered)
    if axis.log is None:  # the values decide whether it is logarithmic
        return scale
    # The axis has chosen. But a logarithmic scale is possible only if all values are positive.
    return AxisScale(scale.low, scale.high, log=axis.log and scale.low > 0)
