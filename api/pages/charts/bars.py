"""The bar charts of a job and an incident, as SVG.

PURE. A table or a key next to each chart has the same facts.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

from markupsafe import Markup

MAX_BARS = 128
MIN_LABELED_SHARE = 0.14  # a narrower part of a stacked bar gets no label
LEAST_RANGE = 0.1  # of the median, so that noise between equal ranks stays flat


def draw_stacked_bar(uses: Iterable[tuple[str, str, str, float, float]]) -> Markup:
    """Draw one bar whose segments, from left to right, are shares of the whole.

    Each tuple is a segment. Its first item names a color in the CSS classes, and its last is the
    share. The items between are not drawn.
    """
    shapes = Markup()
    x = 0.0
    for color, *_, share in uses:
        shapes += Markup('<rect class="b-{}" x="{:.2%}" width="{:.2%}" height="30"/>').format(
            color, x, share
        )
        if share >= MIN_LABELED_SHARE:
            shapes += Markup('<text class="t-{}" x="{:.2%}" dx="6" y="20">{:.1%}</text>').format(
                color, x, share
            )
        x += share
    return _wrap_in_svg("stack", 30, shapes)


def draw_waterfall_bar(start: float, length: float, kind: str) -> Markup:
    """Draw one bar of a waterfall. ``start`` and ``length`` are shares of the whole."""
    shapes = Markup(
        '<line class="base" x2="100%" y1="8" y2="8"/>'
        '<rect class="b-{}" x="{:.2%}" width="{:.2%}" y="2" height="12"/>'
    )
    # The minimum length keeps a very short bar visible.
    return _wrap_in_svg("span", 16, shapes.format(kind, start, max(length, 0.002)))


def draw_deviations(by_rank: Mapping[int, float], slow: int | None) -> Markup:
    """Draw a bar for each rank's distance from the median, given as a share of the median.

    The bar of the rank ``slow`` stands out. With many ranks, a bar shows the slowest of several.
    """
    baseline_y = 40
    max_up_px = 38
    max_down_px = 14
    ranks = sorted(by_rank)
    ranks_per_bar = math.ceil(len(by_rank) / MAX_BARS)
    groups = [ranks[first : first + ranks_per_bar] for first in range(0, len(ranks), ranks_per_bar)]
    top_deviation = max(LEAST_RANGE, *by_rank.values())
    slot_width = 1 / max(len(groups), 16)  # a share of the chart; a few bars stay slim
    bars_per_label = math.ceil(len(groups) / 8)
    shapes = Markup('<line class="base" x2="{0:.2%}" y1="{1}" y2="{1}"/>').format(
        len(groups) * slot_width, baseline_y
    )
    for number, group in enumerate(groups):
        x = number * slot_width
        deviation = max(by_rank[rank] for rank in group)
        # A slower rank points up, and a faster one down. The largest deviation gets the full
        # height.
        up_px = max(-max_down_px, deviation / top_deviation * max_up_px)
        css_class = "odd" if slow in group else "even"  # "odd" stands out
        top_y = baseline_y - max(up_px, 0)
        height_px = max(2, abs(up_px))
        bar = Markup('<rect class="{}" x="{:.2%}" width="{:.2%}" y="{:.0f}" height="{:.0f}"/>')
        shapes += bar.format(css_class, x, slot_width * 0.7, top_y, height_px)
        if number % bars_per_label == 0:
            shapes += Markup('<text x="{:.2%}" y="68">{}</text>').format(x, group[0])
    return _wrap_in_svg("ranks", 72, shapes)


def _wrap_in_svg(kind: str, height: int, shapes: Markup) -> Markup:
    return Markup('<svg class="{}" height="{}" aria-hidden="true">{}</svg>').format(
        kind, height, shapes
    )
