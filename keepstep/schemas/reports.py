"""The report of a sweep or a study."""

from __future__ import annotations

from typing import Any

from typing_extensions import TypedDict


class Table(TypedDict):
    """A table for people. `data` of the report has its numbers."""

    title: str
    columns: list[str]
    rows: list[list[str]]


class Line(TypedDict):
    """One series of a chart."""

    name: str
    points: list[tuple[float, float | None, float | None, float | None]]
    """x, y, and the lowest and highest y that was measured."""
    guide: bool
    """true if it shows an ideal or a limit instead of a measurement."""


class Chart(TypedDict):
    """A line chart."""

    title: str
    x: str
    """What the axis shows."""
    y: str
    lines: list[Line]


class Bar(TypedDict):
    """The total cost of one job's full run."""

    name: str
    share: float
    """The length of the bar, from 0 to 1 for the highest total."""
    total: str
    """With its unit and range."""
    detail: str
    """The steps, the hardware and its price."""


class Findings(TypedDict):
    """What a sweep or a study has found."""

    verdict: str
    """The answer, as a stable code for programs. `unknown` if there is none, `running`
    until then.
    """
    message: str
    """The answer in plain words."""
    bars: list[Bar]
    """For a comparison, the lowest total first. Otherwise empty."""
    tables: list[Table]
    charts: list[Chart]
    notes: list[str]
    """How the figures were measured, and what they assume."""
    data: dict[str, Any]
    """The figures for programs. The guide of each study lists them."""


class Report(Findings):
    """The report of a sweep or a study."""

    job_id: str
    name: str
    kind: str
    """sweep, or the kind of the study."""
    state: str
    cost: float | None
    """What its members have cost. null without prices."""
    currency: str | None
