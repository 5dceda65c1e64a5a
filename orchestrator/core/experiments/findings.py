"""Builds the parts of a report. PURE."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from keepstep.common.formatting.units import format_duration, format_percent
from keepstep.schemas import Findings, Line, Table


def build_findings(verdict: str, message: str, **parts: Any) -> Findings:
    """Build the findings of a report. ``parts``: bars, tables, charts, notes and data."""
    found = Findings(
        verdict=verdict, message=message, bars=[], tables=[], charts=[], notes=[], data={}
    )
    found.update(parts)  # type: ignore[typeddict-item]
    return found


def build_table(title: str, columns: Sequence[str], rows: Iterable[Sequence[object]]) -> Table:
    return Table(
        title=title,
        columns=[*columns],
        rows=[[format_cell(value) for value in row] for row in rows],
    )


def build_line(
    name: str, points: Iterable[tuple[float, float | None]], guide: bool = False
) -> Line:
    return Line(name=name, points=[(x, y, None, None) for x, y in points], guide=guide)


def format_cell(value: object) -> str:
    if isinstance(value, float):
        return f"{value:,.0f}" if 1000 <= abs(value) < 1e12 else f"{value:.4g}"
    return "-" if value is None else f"{value:,}" if isinstance(value, int) else str(value)


def share(value: float | None) -> str | None:
    return format_percent(value) or None


def duration(seconds: float | None) -> str | None:
    return format_duration(seconds) or None
