"""The use and memory of a job's or a node's GPUs as a chart. PURE."""

from __future__ import annotations

from collections.abc import Sequence

from api.pages import formats
from api.pages.charts.axes import AxisScale, choose_time_ticks
from api.pages.charts.lines import ChartAxis, ChartPoint, ChartSeries, LineChart
from orchestrator.nodes.rules.gpu_use import GpuSample, PercentRange, is_gap

PERCENT = ChartAxis(
    "Mean of the GPUs, with the lowest and the highest",
    "{:.0f}%".format,
    ticks=(0, 25, 50, 75, 100),
)


def build_gpu_chart(history: Sequence[GpuSample], since: float, now: float) -> LineChart | None:
    """Return the chart from the Unix time ``since`` on; None without a reading in that time.

    ``history``: oldest first.
    """
    samples = [
        sample for sample in history if sample.at >= since and (sample.busy or sample.memory)
    ]
    if not samples:
        return None
    first_at = samples[0].at
    tick_labels = dict(choose_time_ticks(AxisScale(first_at, max(samples[-1].at, first_at + 1))))
    time_axis = ChartAxis(
        "Time",
        # Ticks get their round labels. Any other time, as in the readout of a point, is shown
        # exactly.
        lambda at: tick_labels.get(at) or formats.when(at, now, seconds=True),
        ticks=list(tick_labels),
    )
    use = _build_points([(sample.at, sample.busy) for sample in samples])
    memory = _build_points([(sample.at, sample.memory) for sample in samples])
    return LineChart(
        "GPU use and memory",
        time_axis,
        PERCENT,
        [ChartSeries("Use", use), ChartSeries("Memory", memory)],
    )


def _build_points(readings: Sequence[tuple[float, PercentRange | None]]) -> list[ChartPoint]:
    """Convert (Unix time, percentages) pairs to points, with gaps where nothing was measured."""
    newest_at, _ = readings[-1]
    points: list[ChartPoint] = []
    for at, percents in readings:
        # Older readings are kept further apart, so what counts as a gap depends on their age.
        if points and is_gap(points[-1].x, at, newest_at):
            points.append(ChartPoint((points[-1].x + at) / 2, None))
        points.append(ChartPoint(at, *percents) if percents else ChartPoint(at, None))
    return points
