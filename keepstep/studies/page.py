"""Renders a report as one HTML page that has no script and needs no other file. PURE."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from html import escape

from keepstep.common.formatting.units import format_money
from keepstep.studies.findings import Bar, Chart, Line, Report, Table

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
