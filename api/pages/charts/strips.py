"""The one-line charts of the job list, as SVG. PURE."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from markupsafe import Markup

MAX_BARS = 128  # more would blur on a phone
MIN_SLOTS = 48  # keeps the bars of a small cluster slim
MIN_SHARE = 0.005  # keeps one sick node among a thousand visible
# Class in the stylesheet: words.
USES = {"used": "in use", "free": "free", "sick": "out of service", "none": "lost"}


@dataclass(frozen=True)
class CapacitySummary:
    """How GPUs are used, or CPUs if the cluster has no GPU.

    Amounts are keyed like ``USES``. ``nodes``: by name.
    """

    unit: str
    nodes: dict[str, dict[str, int]]
    total: Counter[str]


def draw_progress_bar(step: int, goal: int, incidents: Iterable[int]) -> Markup:
    """Draw a job's progress, with a thin gap (a cut) at each of the steps in ``incidents``."""
    # Round each position down to an even percentage, so that close incidents share a cut.
    cut_percents = {min(50 * incident_step // goal, 50) * 2 for incident_step in incidents}
    cuts = "".join(f"M{x} 0v12" for x in sorted(cut_percents))
    return Markup(
        '<svg class="rail" height="12" viewBox="0 0 100 12" preserveAspectRatio="none" '
        'aria-hidden="true">'
        '<path class="todo" d="M0 3h100v6H0"/><path class="done" d="M0 3h{:.1f}v6H0"/>'
        '<path class="cut" d="{}"/></svg>'
    ).format(100 * min(step / goal, 1), cuts)


def draw_capacity_strip(capacity: CapacitySummary) -> Markup:
    """Draw a bar for each GPU or CPU, grouped by node.

    A large cluster instead gets one bar for each use: in use, free, out of service and lost. A use
    is also the bar's CSS class.
    """
    device_count = capacity.total.total()
    # Each slot is (use, width). The widths and ``gap`` have the same unit as ``total_width``.
    if device_count > MAX_BARS:
        slots = [
            (use, max(capacity.total[use] / device_count, MIN_SHARE))
            for use in USES
            if capacity.total[use]
        ]
        total_width = sum(width for _, width in slots)
        gap = MIN_SHARE / 3
    else:
        slots = []
        for node in capacity.nodes.values():
            for use, count in node.items():
                slots += [(use, 1.0)] * count
            slots.append(("", 1.0))  # an empty slot separates the nodes
        total_width = max(len(slots) - 1, MIN_SLOTS)
        gap = 0.26
    bars = []
    x = 0.0
    for use, width in slots:
        if use:
            bar = Markup('<rect class="{}" x="{:.2%}" width="{:.2%}" y="{}" height="{}"/>')
            y, height = (12, 4) if use == "none" else (2, 24)  # lost capacity is a thin dash
            bars.append(bar.format(use, x / total_width, (width - gap) / total_width, y, height))
        x += width
    return Markup('<svg class="barcode" height="28" aria-hidden="true">{}</svg>').format(
        Markup().join(bars)
    )
