"""Builds figures for Plotly, which draws them in the browser. PURE.

A figure is Plotly's JSON. The macro ``chart`` shows it, and ``static/charts.js`` replaces each
color such as "var(--go)" with its value in the stylesheet. Times are Unix milliseconds, which
Plotly shows in the reader's zone. Plotly reads tags in all text, so names go through ``as_label``.
"""

from __future__ import annotations

import html
from collections.abc import Mapping, Sequence
from statistics import median_low
from typing import Any, NamedTuple

Figure = dict[str, Any]
Trace = dict[str, Any]
Values = Sequence[float | None]  # None leaves a gap

COLORS = 8  # in the stylesheet
LOG_PEAK_RATIO = 10  # a peak this many times the median would flatten the rest of a linear curve
TITLE_PX = 34  # above each panel
AXIS = {"gridcolor": "var(--line)", "zeroline": False, "automargin": True, "ticklabelstandoff": 4}
TIME_AXIS = {"type": "date", "hoverformat": "%b %-d %H:%M:%S"}
LAYOUT = {
    "paper_bgcolor": "transparent",
    "plot_bgcolor": "transparent",
    "font": {"family": "inherit", "size": 12, "color": "var(--soft)"},
    "margin": {"l": 48, "r": 4, "t": 0, "b": 40},
    "hovermode": "x unified",
    "hoverlabel": {
        "bgcolor": "var(--raised)",
        "bordercolor": "var(--edge)",
        "font": {"color": "var(--ink)"},
        "namelength": -1,
    },
    "legend": {"orientation": "h", "yref": "container", "y": 0, "yanchor": "bottom"},
    "uirevision": "keep",  # the reader's zoom and hidden lines survive an update
}


class ChartPanel(NamedTuple):
    """One plot of a figure. ``y_axis``: Plotly's options for it."""

    title: str
    traces: Sequence[Trace]
    height_px: int
    y_axis: Mapping[str, Any]


def as_label(text: str, limit: int = 60) -> str:
    """Return text that Plotly shows as it is. Long text loses its middle."""
    if len(text) > limit:
        text = f"{text[: limit // 2]}…{text[-limit // 2 :]}"
    return html.escape(text, quote=False)


def choose_color(number: int) -> str:
    return f"var(--series-{number % COLORS})"


def choose_scale(values: Values) -> dict[str, Any]:
    """Return the options of an axis. It is logarithmic if a peak would flatten the rest."""
    known = [value for value in values if value is not None]
    if known and min(known) > 0 and max(known) >= LOG_PEAK_RATIO * median_low(known):
        return {"type": "log", "tickformat": ".3~g", "minorloglabels": "complete"}
    return {"type": "linear"}


def draw_line(name: str, xs: Sequence[object], ys: Values, number: int = 0, **more: Any) -> Trace:
    """Return the line with this ``number``. When the colors repeat, lines are dashed."""
    dash = "solid" if number < COLORS else "dash"
    return {
        "name": as_label(name),
        "x": xs,
        "y": ys,
        "mode": "lines" if len(xs) > 40 else "lines+markers",
        "line": {"color": choose_color(number), "width": 1.75, "dash": dash},
        "marker": {"size": 4},
        "legendgroup": number,
        "yhoverformat": ",.4~r",
        **more,
    }


def draw_band(xs: Sequence[float], lows: Values, highs: Values, number: int = 0) -> Trace:
    """Return the pale area between ``lows`` and ``highs``, so that no spike is averaged away."""
    outline = [*zip(xs, highs, strict=True), *reversed([*zip(xs, lows, strict=True)])]
    return {
        "x": [x for x, y in outline if y is not None],
        "y": [y for _, y in outline if y is not None],
        "mode": "lines",
        "line": {"color": choose_color(number), "width": 1},
        "fill": "toself",
        "opacity": 0.25,
        "legendgroup": number,
        "showlegend": False,
        "hoverinfo": "skip",
    }


def stack_panels(panels: Sequence[ChartPanel], x_axis: Mapping[str, Any], **more: Any) -> Figure:
    """Return a figure with ``panels`` from top to bottom, on one x axis. ``more``: layout."""
    height_px = sum(TITLE_PX + panel.height_px for panel in panels)
    layout: dict[str, Any] = {**LAYOUT, "height": height_px + 70, "annotations": [], **more}
    spike = {"showspikes": True, "spikemode": "across", "spikethickness": -1, "spikedash": "solid"}
    layout["xaxis"] = {**AXIS, **spike, "spikecolor": "var(--edge)", "anchor": "free", **x_axis}
    traces: list[Trace] = []
    bottom_px = height_px
    for number, panel in enumerate(panels, 1):
        top_px = bottom_px - TITLE_PX
        bottom_px = top_px - panel.height_px
        domain = [bottom_px / height_px, top_px / height_px]
        suffix = number if number > 1 else ""
        layout[f"yaxis{suffix}"] = {**AXIS, "domain": domain, "fixedrange": True, **panel.y_axis}
        layout["annotations"].append(_place_title(panel.title, top_px / height_px))
        traces += [trace | {"yaxis": f"y{suffix}"} for trace in panel.traces]
    return {"data": traces, "layout": layout}


def _place_title(title: str, y: float) -> dict[str, Any]:
    return {
        "text": as_label(title, 40),
        "font": {"size": 13, "color": "var(--ink)", "weight": 600},
        "showarrow": False,
        "x": 0,
        "y": y,
        "xref": "paper",
        "yref": "paper",
        "xanchor": "left",
        "yanchor": "bottom",
        "xshift": 6,
        "yshift": 2,
    }
