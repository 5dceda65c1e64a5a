"""A report as one HTML page."""

from __future__ import annotations

import re
from typing import Any

import pytest

from keepstep.studies.findings import Chart, Findings, Line, Report
from keepstep.studies.page import render_page
from tests.keepstep.studies.made_trials import Figures, concluded

HOSTILE = '<script>alert("x")'


def render(findings: Findings) -> str:
    return render_page(Report(**vars(findings), name=HOSTILE, kind="any", question="Why?", cost=1.0, currency=HOSTILE))


@pytest.mark.parametrize(
    ("kind", "others", "options"),
    [("scaling", [], {"nodes": [1, 2]}), ("compare", [{"name": HOSTILE}], {"until": 2.0}), ("preflight", [], {}), ("precision", [], {})],
)
def test_a_page_needs_nothing_else_and_escapes_text(kind: str, others: list[dict[str, Any]], options: dict[str, Any]) -> None:
    found, _ = concluded(
        kind, lambda spec: Figures(learns=100 + bool(spec["trial"] and spec["trial"]["fp32"])), *others, metric=HOSTILE, **options
    )
    page = render(found)
    assert "<svg" in page
    assert "<table" in page
    assert re.findall(r"<script|<link|src=|href=|url\(", page) == []


def test_bars_are_as_long_as_the_totals() -> None:
    found, _ = concluded("compare", lambda spec: Figures(0.8 if spec["framework"] == "jax" else 1), {"name": "b", "framework": "jax"})
    assert re.findall(r'class="bar" style="width: ([\d.]+)%', render(found)) == ["80.0", "100.0"]


@pytest.mark.parametrize(
    ("points", "path"),
    [([(0, 0.0), (5, None), (8, 2.0), (10, 10.0)], "M55.0 215.0M319.0 177.0L385.0 25.0"), ([(3, 0.0)], "M55.0 215.0"), ([(1, None)], "")],
)
def test_a_line_fills_its_axes_and_has_gaps(points: list[tuple[float, float | None]], path: str) -> None:
    page = render(Findings("agree", "", charts=[Chart("loss", "step", "loss", [Line("mixed", points)])]))
    assert re.findall(r'<path d="([^"]*)" fill="none"', page) == [path]
