"""The chart for several series."""

from __future__ import annotations

import math
import re

import pytest

from api.pages.charts.lines import COLUMNS, ChartAxis, ChartPoint, ChartSeries, LineChart
from api.pages.rendering import TEMPLATES


def drawn(*series: ChartSeries, text: str = "y") -> str:
    return str(
        TEMPLATES.get_template("line_chart.html").module.line_chart(LineChart(text, ChartAxis("Nodes"), ChartAxis(text, log=None), series))
    )


def readouts(markup: str) -> list[str]:
    return re.findall(r'type="radio" name="[^"]*" aria-label="([^"]*)"', markup)


def test_each_point_can_be_read_and_a_missing_value_is_a_gap() -> None:
    markup = drawn(
        ChartSeries("a", [ChartPoint(1, 1), ChartPoint(2, None), ChartPoint(3, math.nan), ChartPoint(5, 3, 2, 5, "best")]),
        ChartSeries("b", [ChartPoint(1, 2)]),
    )
    assert readouts(markup) == ["Nodes: 1. b: 2. a: 1", "Nodes: 2. a: no value", "Nodes: 3. a: no value", "Nodes: 5. a: 3 (2 to 5, best)"]
    assert 'd="M0 280h0M1000 140h0"' in markup


def test_many_points_share_columns_that_say_when_they_are_not_exact() -> None:
    found = readouts(drawn(*(ChartSeries(str(start), [ChartPoint(x, x) for x in range(start, 2000, 2)]) for start in (0, 1))))
    assert (len(found), found[0]) == (COLUMNS + 1, "Nodes: about 0. 1: 1. 0: 0")


def test_hostile_text_stays_text() -> None:
    text = '"><img src=x>'
    assert "<img" not in drawn(ChartSeries(text, [ChartPoint(1, 1, marker=text)], href=text), text=text)


def test_nothing_and_too_much() -> None:
    assert "no values" in drawn(ChartSeries("a", [ChartPoint(1, math.inf)]))
    with pytest.raises(ValueError, match="at most 12"):
        drawn(*[ChartSeries("a", [])] * 13)
