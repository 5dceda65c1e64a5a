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
    """Draw a job's progress, with a cut at the step of each incident."""
    cuts = "".join(f"M{x} 0v12" for x in sorted({min(50 * at // goal, 50) * 2 for at in incidents}))
    return Markup(
        '<svg class="rail" height="12" viewBox="0 0 100 12" preserveAspectRatio="none" '
        'aria-hidden="true">'
        '<path class="todo" d="M0 3h100v6H0"/><path class="done" d="M0 3h{:.1f}v6H0"/>'
        '<path class="cut" d="{}"/></svg>'
    ).format(100 * min(step / goal, 1), cuts)


def draw_capacity_strip(capacity: CapacitySummary) -> Markup:
    """Draw a bar for each GPU or CPU, grouped by node.

    A large cluster gets one bar for each kind of use.
    """
    size = capacity.total.total()
    if size > MAX_BARS:
        slots = [
            (use, max(capacity.total[use] / size, MIN_SHARE)) for use in USES if capacity.total[use]
        ]
        whole = sum(width for _, width in slots)
        gap = MIN_SHARE / 3
    else:
        slots = [
            (use, 1.0)
            for node in capacity.nodes.values()
            for use, count in (*node.items(), ("", 1))
            for _ in range(count)
        ]
        whole = max(len(slots) - 1, MIN_SLOTS)
        gap = 0.26
    bars = []
    x = 0.0
    for use, width in slots:
        if use:
            bar = Markup('<rect class="{}" x="{:.2%}" width="{:.2%}" y="{}" height="{}"/>')
            bars.append(
                bar.format(
                    use, x / whole, (width - gap) / whole, *((12, 4) if use == "none" else (2, 24))
                )
            )
        x += width
    return Markup('<svg class="barcode" height="28" aria-hidden="true">{}</svg>').format(
        Markup().join(bars)
    )
