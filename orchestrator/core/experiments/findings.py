"""Builds the parts of a report. PURE."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from keepstep.common.formatting.units import format_duration, format_percent
from keepstep.schemas import Findings, Line, Table


def build_findings(verdict: str, message: str, **parts: Any) -> Findings:
    """Build the findings of a report. ``parts``: bars, tables, charts, notes and data."""
    findings = Findings(
        verdict=verdict, message=message, bars=[], tables=[], charts=[], notes=[], data={}
    )
    findings.update(parts)  # type: ignore[typeddict-item]
    return findings


def build_table(title: str, columns: Sequence[str], rows: Iterable[Sequence[object]]) -> Table:
    return Table(
        title=title,
        columns=[*columns],
        rows=[[format_cell(value) for value in row] for row in rows],
    )


def build_line(
    name: str, points: Iterable[tuple[float, float | None]], guide: bool = False
) -> Line:
    """Build a chart's line without error bars. A ``guide`` is a reference, not a measurement."""
    return Line(name=name, points=[(x, y, None, None) for x, y in points], guide=guide)


def format_cell(value: object) -> str:
    """Format a value for a table. A float gets four digits, unless it reads well as an integer."""
    if value is None:
        return "-"
    if isinstance(value, float):
        return f"{value:,.0f}" if 1000 <= abs(value) < 1e12 else f"{value:.4g}"
    if isinstance(value, int):
        return f"{value:,}"
    return str(value)


def format_share(value: float | None) -> str | None:
    """Format a share from 0 to 1 as a percentage. None stays None, which a table shows as "-"."""
    return format_percent(value) or None


def format_seconds(seconds: float | None) -> str | None:
    """Format a duration. None stays None, which a table shows as "-"."""
    return format_duration(seconds) or None
