"""The bar charts of a job and an incident, as SVG.

PURE. A table or a key next to each chart has the same facts.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

from markupsafe import Markup

MAX_BARS = 128
LEAST_RANGE = 0.1  # of the median, so that noise between equal ranks stays flat


def draw_stacked_bar(uses: Iterable[tuple[str, str, str, float, float]]) -> Markup:
    """Draw shares from left to right. Each tuple starts with a color and ends with a share."""
    shapes = Markup()
    x = 0.0
    for kind, *_, share in uses:
        shapes += Markup('<rect class="b-{}" x="{:.2%}" width="{:.2%}" height="30"/>').format(
            kind, x, share
        )
        if share >= 0.14:
            shapes += Markup('<text class="t-{}" x="{:.2%}" dx="6" y="20">{:.1%}</text>').format(
                kind, x, share
            )
        x += share
    return _wrap_in_svg("stack", 30, shapes)


def draw_waterfall_bar(start: float, length: float, kind: str) -> Markup:
    """Draw one bar of a waterfall. ``start`` and ``length`` are shares of the whole."""
    shapes = Markup(
        '<line class="base" x2="100%" y1="8" y2="8"/>'
        '<rect class="b-{}" x="{:.2%}" width="{:.2%}" y="2" height="12"/>'
    )
    return _wrap_in_svg("span", 16, shapes.format(kind, start, max(length, 0.002)))


def draw_deviations(by_rank: Mapping[int, float], slow: int | None) -> Markup:
    """Draw each rank's distance from the median, given as a share of it.

    With many ranks, a bar shows the slowest of several.
    """
    ranks = sorted(by_rank)
    each = math.ceil(len(by_rank) / MAX_BARS)
    groups = [ranks[first : first + each] for first in range(0, len(ranks), each)]
    most = max(LEAST_RANGE, *by_rank.values())
    width = 1 / max(len(groups), 16)
    zero = 40
    shapes = Markup('<line class="base" x2="{0:.2%}" y1="{1}" y2="{1}"/>').format(
        len(groups) * width, zero
    )
    for number, group in enumerate(groups):
        up = max(-14, max(by_rank[rank] for rank in group) / most * 38)
        bar = Markup('<rect class="{}" x="{:.2%}" width="{:.2%}" y="{:.0f}" height="{:.0f}"/>')
        shapes += bar.format(
            "odd" if slow in group else "even",
            number * width,
            width * 0.7,
            zero - max(up, 0),
            max(2, abs(up)),
        )
        if number % math.ceil(len(groups) / 8) == 0:
            shapes += Markup('<text x="{:.2%}" y="68">{}</text>').format(number * width, group[0])
    return _wrap_in_svg("ranks", 72, shapes)


def _wrap_in_svg(kind: str, height: int, shapes: Markup) -> Markup:
    return Markup('<svg class="{}" height="{}" aria-hidden="true">{}</svg>').format(
        kind, height, shapes
    )
