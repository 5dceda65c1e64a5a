"""A report as one HTML page."""

import re
from typing import Any

import pytest

from keepstep.studies.findings import Findings, Report, render_page
from tests.keepstep.studies.made_trials import Figures, run_study

HOSTILE = '<script>alert("x")'


def render(findings: Findings) -> str:
    return render_page(Report(**vars(findings), name=HOSTILE, kind="any", question="Why?", cost=1.0, currency=HOSTILE))


@pytest.mark.parametrize(
    ("kind", "others", "options"),
    [("scaling", [], {"nodes": [1, 2]}), ("compare", [{"name": HOSTILE}], {"until": 2.0}), ("preflight", [], {}), ("precision", [], {})],
)
def test_a_page_needs_nothing_else_and_escapes_text(kind: str, others: list[dict[str, Any]], options: dict[str, Any]) -> None:
    found, _ = run_study(
        kind, lambda spec: Figures(learns=100 + bool(spec["trial"] and spec["trial"]["fp32"])), *others, metric=HOSTILE, **options
    )
    page = render(found)
    assert "<svg" in page
    assert "<table" in page
    assert re.findall(r"<script|<link|src=|href=|url\(", page) == []
