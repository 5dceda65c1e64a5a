"""The history of a job's or a node's GPUs as charts. PURE."""

from __future__ import annotations

import math
from bisect import bisect
from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from typing import Literal

from api.pages.views import charts
from orchestrator.nodes.rules.gpu_use import SAMPLE_S, GpuSample, is_gap

GpuSignal = Literal["use", "memory", "temperature"]
GpuKey = tuple[str, int | None]  # as in GpuReading: node and number
UNITS: dict[GpuSignal, str] = {"use": "%", "memory": "%", "temperature": " °C"}
SHADES = [[0, "var(--raised)"], [0.5, "var(--go-pale)"], [1, "var(--go)"]]
HEAT = [[0, "var(--raised)"], [0.6, "var(--wait-pale)"], [0.8, "var(--wait)"], [1, "var(--lost)"]]
NAMED_ROWS = 8


def build_node_chart(history: Sequence[GpuSample]) -> charts.Figure | None:
    """Return a panel for each signal, with a line for each GPU. ``history``: oldest first."""
    samples = _mark_gaps(history)
    times = [round(1000 * sample.at) for sample in samples]
    panels: list[charts.ChartPanel] = []
    for signal, unit in UNITS.items():
        lines = [
            charts.draw_line(f"GPU {number}", times, values, number or 0, showlegend=not panels)
            for (_, number), values in _list_values(samples, signal).items()
        ]
        y_axis = {"ticksuffix": unit} | ({"range": [-3, 103]} if unit == "%" else {})
        if lines:
            panels.append(charts.ChartPanel(signal.capitalize(), lines, 110, y_axis))
    return charts.stack_panels(panels, charts.TIME_AXIS) if panels else None


def build_heat_map(
    history: Sequence[GpuSample], signal: GpuSignal, since: float, until: float
) -> charts.ChartPanel | None:
    """Return a row for each GPU of a job, or for each node of a large one. Times: Unix seconds."""
    samples = _mark_gaps(history)
    # Each sample lasts until the next, so keep one more on either side.
    times = [sample.at for sample in samples]
    samples = samples[max(0, bisect(times, since) - 1) : bisect(times, until) + 1]
    rows = _list_values(samples, signal)
    if not rows:
        return None
    names = [charts.as_label(node if gpu is None else f"{node} GPU {gpu}") for node, gpu in rows]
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
        "ticktext": [charts.as_label(node, 12) for node, _ in ticks],
    }
    title = f"{signal.capitalize()} of each GPU"
    if any(gpu is None for _, gpu in rows):
        title = f"{'Lowest' if signal == 'use' else 'Highest'} GPU {signal} of each node"
    return charts.ChartPanel(title, [trace], min(256, 24 + 4 * len(rows)), y_axis)


def _mark_gaps(history: Sequence[GpuSample]) -> list[GpuSample]:
    """Add an empty sample wherever nothing was measured."""
    gaps = [
        GpuSample(earlier.at + SAMPLE_S)
        for earlier, later in pairwise(history)
        if is_gap(earlier.at, later.at, history[-1].at)
    ]
    return sorted([*history, *gaps], key=lambda sample: sample.at)


def _list_values(samples: Sequence[GpuSample], signal: GpuSignal) -> dict[GpuKey, charts.Values]:
    """Return each GPU's value in each sample. GPUs that never reported one are left out."""
    values = defaultdict[GpuKey, list[float | None]](lambda: [None] * len(samples))
    for column, sample in enumerate(samples):
        for gpu in sample.gpus:
            if (value := getattr(gpu, signal)) is not None:
                values[gpu.node, gpu.number][column] = value
    # Shorter names first, so that gpu-9 comes before gpu-10.
    order = sorted(values, key=lambda key: (len(key[0]), key[0], key[1] or 0))
    return {key: values[key] for key in order}
