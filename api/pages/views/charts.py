"""Builds figures for Plotly, such as the history of a job's or a node's GPUs. PURE.

A figure is Plotly's JSON. The macro ``chart`` shows it, and ``static/charts.js`` replaces each
color such as "var(--go)" with its value in the stylesheet. Times are Unix milliseconds, which
Plotly shows in the reader's zone. Plotly reads tags in all text, so names go through ``as_label``.
"""

import html
import math
from bisect import bisect
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import pairwise
from statistics import median_low
from typing import Any, Literal, NamedTuple

from orchestrator.nodes.rules.gpu_use import SAMPLE_S, GpuSample, is_gap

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


GpuSignal = Literal["use", "memory", "temperature"]
GpuKey = tuple[str, int | None]  # as in GpuReading: node and number
UNITS: dict[GpuSignal, str] = {"use": "%", "memory": "%", "temperature": " °C"}
SHADES = [[0, "var(--raised)"], [0.5, "var(--go-pale)"], [1, "var(--go)"]]
HEAT = [[0, "var(--raised)"], [0.6, "var(--wait-pale)"], [0.8, "var(--wait)"], [1, "var(--lost)"]]
NAMED_ROWS = 8


def build_node_chart(history: Sequence[GpuSample]) -> Figure | None:
    """Return a panel for each signal, with a line for each GPU. ``history``: oldest first."""
    samples = _mark_gaps(history)
    times = [round(1000 * sample.at) for sample in samples]
    panels: list[ChartPanel] = []
    for signal, unit in UNITS.items():
        lines = [
            draw_line(f"GPU {number}", times, values, number or 0, showlegend=not panels)
            for (_, number), values in _list_values(samples, signal).items()
        ]
        y_axis = {"ticksuffix": unit} | ({"range": [-3, 103]} if unit == "%" else {})
        if lines:
            panels.append(ChartPanel(signal.capitalize(), lines, 110, y_axis))
    return stack_panels(panels, TIME_AXIS) if panels else None


def build_heat_map(
    history: Sequence[GpuSample], signal: GpuSignal, since: float, until: float
) -> ChartPanel | None:
    """Return a row for each GPU of a job, or for each node of a large one. Times: Unix seconds."""
    samples = _mark_gaps(history)
    # Each sample lasts until the next, so keep one more on either side.
    times = [sample.at for sample in samples]
    samples = samples[max(0, bisect(times, since) - 1) : bisect(times, until) + 1]
    rows = _list_values(samples, signal)
    if not rows:
        return None
    names = [as_label(node if gpu is None else f"{node} GPU {gpu}") for node, gpu in rows]
    nodes = [node for node, _ in rows]
    middle_rows = {node: nodes.index(node) + nodes.count(node) // 2 for node in nodes}
    ticks = [*middle_rows.items()][:: math.ceil(len(middle_rows) / NAMED_ROWS)]
    is_heat = signal == "temperature"
    trace = {
        "type": "heatmap",
        # One more than there are columns, so these are their edges.
        "x": [round(1000 * sample.at) for sample in samples] + [1000 * (samples[-1].at + SAMPLE_S)],
        "y": names,
        "z": [*rows.values()],
        "zmin": 30 if is_heat else 0,
        "zmax": 95 if is_heat else 100,
        "colorscale": HEAT if is_heat else SHADES,
        "showscale": False,
        "ygap": 0.01 if len(rows) > 40 else 1,  # with 0, Plotly would need inline styles
        "hoverongaps": False,
        "hovertemplate": f"%{{y}}: %{{z}}{UNITS[signal]}<extra></extra>",
    }
    y_axis = {
        "type": "category",
        "autorange": "reversed",
        "showgrid": False,
        "ticks": "",
        "tickvals": [names[row] for _, row in ticks],
        "ticktext": [as_label(node, 12) for node, _ in ticks],
    }
    title = f"{signal.capitalize()} of each GPU"
    if any(gpu is None for _, gpu in rows):
        title = f"{'Lowest' if signal == 'use' else 'Highest'} GPU {signal} of each node"
    return ChartPanel(title, [trace], min(256, 24 + 4 * len(rows)), y_axis)


def _mark_gaps(history: Sequence[GpuSample]) -> list[GpuSample]:
    """Add an empty sample wherever nothing was measured."""
    gaps = [
        GpuSample(earlier.at + SAMPLE_S)
        for earlier, later in pairwise(history)
        if is_gap(earlier.at, later.at, history[-1].at)
    ]
    return sorted([*history, *gaps], key=lambda sample: sample.at)


def _list_values(samples: Sequence[GpuSample], signal: GpuSignal) -> dict[GpuKey, Values]:
    """Return each GPU's value in each sample. GPUs that never reported one are left out."""
    values = defaultdict[GpuKey, list[float | None]](lambda: [None] * len(samples))
    for column, sample in enumerate(samples):
        for gpu in sample.gpus:
            if (value := getattr(gpu, signal)) is not None:
                values[gpu.node, gpu.number][column] = value
    # Shorter names first, so that gpu-9 comes before gpu-10.
    order = sorted(values, key=lambda key: (len(key[0]), key[0], key[1] or 0))
    return {key: values[key] for key in order}
