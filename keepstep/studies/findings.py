"""What a study has found, as values and as one HTML page. PURE.

The page has no script and needs no other file.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from html import escape
from statistics import median
from typing import Any, NamedTuple, TypeVar

from keepstep.common.formatting import format_money

T = TypeVar("T")

MAX_POINTS = 200  # of a line


class MedianRange(NamedTuple):
    """The median of repeated trials, and the lowest and highest."""

    value: float
    low: float
    high: float

    @classmethod
    def of(cls, values: Sequence[float]) -> MedianRange:
        return cls(median(values), min(values), max(values))

    def scaled_by(self, factor: float, plus: float = 0.0) -> MedianRange:
        return MedianRange(*(factor * each + plus for each in self))


@dataclass(frozen=True)
class Table:
    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[str]]


@dataclass(frozen=True)
class Line:
    """Points (x, y), or (x, y, lowest y, highest y). A ``guide`` is no measurement."""

    name: str
    points: Sequence[tuple[Any, ...]]
    guide: bool = False


@dataclass(frozen=True)
class Chart:
    """A line chart. ``x`` and ``y`` say what the axes show."""

    title: str
    x: str
    y: str
    lines: Sequence[Line]


@dataclass(frozen=True)
class Bar:
    """The total cost of one job's full run. ``share``: of the highest total, 0 to 1."""

    name: str
    share: float
    total: str
    detail: str


@dataclass(frozen=True)
class Findings:
    """A study's answer: as a stable code in ``verdict``, and in words in ``message``.

    The verdict is "unknown" if there is no answer. ``data`` has the figures for programs.
    """

    verdict: str
    message: str
    tables: Sequence[Table] = ()
    bars: Sequence[Bar] = ()
    charts: Sequence[Chart] = ()
    notes: Sequence[str] = ()
    data: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class Report(Findings):
    """The findings of the study ``name``. ``cost``: of its trials; None without prices."""

    name: str
    kind: str
    question: str
    cost: float | None
    currency: str | None


def format_figure(figure: Any, format_value: Callable[[Any], str], missing: str = "-") -> str:
    """Format a value, or a MedianRange as "12 s (11 to 14)"."""
    if not isinstance(figure, MedianRange):
        return missing if figure is None else format_value(figure)
    value, low, high = map(format_value, figure)
    units = {text.partition(" ")[2] for text in (value, low, high)}
    if len(units) == 1 and value.count(" ") <= 1:  # a text like "1 h 5 min" must stay whole
        low = low.partition(" ")[0]
        high = high.partition(" ")[0]
    return value if low == high else f"{value} ({low} to {high})"


def flatten_ranges(row: Mapping[str, Any]) -> dict[str, Any]:
    """Return a row for JSON, in which each MedianRange becomes NAME, NAME_low and NAME_high."""
    flat = dict(row)
    for name, cell in row.items():
        if isinstance(cell, MedianRange):
            flat |= {name: cell.value, f"{name}_low": cell.low, f"{name}_high": cell.high}
    return flat


def thin_out(points: Sequence[T]) -> Sequence[T]:
    """Return at most ``MAX_POINTS`` evenly spaced points."""
    return points[:: 1 + len(points) // MAX_POINTS]


COLORS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#8c6d31", "#7b5fd0")
MAX_MARKED_POINTS = 12
STYLE = """
:root { color-scheme: light dark; font: 15px/1.5 system-ui, sans-serif; }
body { max-width: 1080px; margin: 0 auto; padding: 24px 16px 48px; }
h1 { margin: 0; font-size: 30px; }
h2, caption, figcaption { margin: 28px 0 8px; font-size: 15px; font-weight: 600; text-align: left; }
small, li, thead { color: light-dark(#4b5f62, #95abae); }
.answer { max-width: 75ch; font-size: 19px; }
.sheet { overflow-x: auto; }
table { width: 100%; border-collapse: collapse; font-variant-numeric: tabular-nums; }
th, td { padding: 7px 14px 7px 0; text-align: left; vertical-align: top; }
tbody tr { border-top: 1px solid light-dark(#d6dedf, #24363a); }
.bar { height: 18px; max-width: 100%; background: #0072b2; }
.charts { display: grid; grid-template-columns: repeat(auto-fill, minmax(320px, 1fr)); gap: 28px; }
figure { margin: 0; }
svg text { fill: currentColor; font-size: 12px; }
"""


def render_page(report: Report) -> str:
    notes = "".join(f"<li>{escape(note)}</li>" for note in report.notes)
    cost = "" if report.cost is None else f" for {format_money(report.cost, report.currency)}"
    return f"""<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<title>{escape(report.name)}: {report.question}</title>
<style>{STYLE}</style>
</head>
<body><main>
<h1>{report.question}</h1>
<p class="answer">{escape(report.message)}</p>
{"".join(map(_render_bar, report.bars))}
{"".join(map(_render_table, report.tables))}
<div class="charts">{"".join(map(_render_chart, report.charts))}</div>
{notes and f"<h2>How to read this</h2><ul>{notes}</ul>"}
<p><small>KeepStep measured this as {escape(report.name + cost)}.</small></p>
</main></body>
</html>
"""


def _render_bar(bar: Bar) -> str:
    return (
        f"<p><b>{escape(bar.name)}</b> {escape(bar.total)}<br><small>{escape(bar.detail)}</small>"
        f'</p><div class="bar" style="width: {100 * bar.share:.1f}%"></div>'
    )


def _render_table(table: Table) -> str:
    head = "".join(f'<th scope="col">{escape(column)}</th>' for column in table.columns)
    body = "".join(
        f'<tr><th scope="row">{escape(first)}</th>'
        f"{''.join(f'<td>{escape(cell)}</td>' for cell in cells)}</tr>"
        for first, *cells in table.rows
    )
    return (
        f'<div class="sheet"><table><caption>{escape(table.title)}</caption>'
        f"<thead><tr>{head}</tr></thead><tbody>{body}</tbody></table></div>"
    )


@dataclass(frozen=True)
class _Axis:
    """Maps the values between its outer ``ticks`` to the pixels from ``start`` to ``end``."""

    ticks: list[float]
    start: float
    end: float

    @classmethod
    def around(cls, values: list[float], start: float, end: float) -> _Axis:
        low = min(values, default=0.0)
        high = max(values, default=0.0)
        span = high - low or abs(high) or 1.0
        unit = 10 ** math.floor(math.log10(span / 5))
        gap = next(unit * factor for factor in (1, 2, 5, 10, 20) if unit * factor >= span / 5)
        first = math.floor(low / gap)
        last = max(first + 1, math.ceil(high / gap))
        return cls([number * gap for number in range(first, last + 1)], start, end)

    def place(self, value: float) -> str:
        share = (value - self.ticks[0]) / (self.ticks[-1] - self.ticks[0])
        return f"{self.start + share * (self.end - self.start):.1f}"


def _render_chart(chart: Chart) -> str:
    points = [point for line in chart.lines for point in line.points if point[1] is not None]
    ys = [y for _, *values in points for y in values]
    x_axis = _Axis.around([point[0] for point in points], 55, 385)
    y_axis = _Axis.around(ys if chart.x != "nodes" else [0, *ys], 215, 25)
    shapes = [
        f'<text x="0" y="12">{escape(chart.y)}</text>',
        f'<text x="220" y="252" text-anchor="middle">{escape(chart.x)}</text>',
    ]
    shapes += [
        f'<text x="{x_axis.place(x)}" y="233" text-anchor="middle">{x:g}</text>'
        for x in x_axis.ticks
    ]
    shapes += [
        f'<path d="M55 {y_axis.place(y)}H385" stroke="#8884"/>'
        f'<text x="49" y="{y_axis.place(y)}" dy="4" text-anchor="end">{y:g}</text>'
        for y in y_axis.ticks
    ]
    legend = []
    for index, line in enumerate(chart.lines):
        color = "#888" if line.guide else COLORS[index % len(COLORS)]
        shapes += _draw_line(line, color, x_axis, y_axis)
        legend.append(f'<span style="color: {color}">&#9632;</span> {escape(line.name)}')
    return (
        f'<figure><figcaption>{escape(chart.title)}</figcaption><svg viewBox="0 0 400 258" '
        f'role="img" aria-label="{escape(chart.title)}">{"".join(shapes)}</svg>'
        f"<small>{' '.join(legend)}</small></figure>"
    )


def _draw_line(line: Line, color: str, x_axis: _Axis, y_axis: _Axis) -> Iterator[str]:
    """Yield the line with a gap for each missing value, and if its points are few, their ranges."""
    path = ""
    command = "M"
    for x, y, *ends in line.points:
        if y is not None:
            path += f"{command}{x_axis.place(x)} {y_axis.place(y)}"
        command = "M" if y is None else "L"
        if y is not None and not line.guide and len(line.points) <= MAX_MARKED_POINTS:
            low, high = map(y_axis.place, ends or (y, y))
            yield f'<path d="M{x_axis.place(x)} {low}V{high}" stroke="{color}"/>'
            yield f'<circle cx="{x_axis.place(x)}" cy="{y_axis.place(y)}" r="3" fill="{color}"/>'
    dashes = ' stroke-dasharray="5 4"' if line.guide else ""
    yield f'<path d="{path}" fill="none" stroke="{color}" stroke-width="2"{dashes}/>'
