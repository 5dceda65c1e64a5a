"""What a study has found. PURE values."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import Any, NamedTuple, TypeVar

MAX_POINTS = 200  # of a line
T = TypeVar("T")


class MedianRange(NamedTuple):
    """The median of repeated trials, and the lowest and highest."""

    value: float
    low: float
    high: float

    @classmethod
    def of(cls, values: Sequence[float]) -> MedianRange:
        return cls(median(values), min(values), max(values))

    def scaled_by(self, factor: float, plus: float = 0.0) -> MedianRange:
        return MedianRange(*(factor * each + plus for each in self))


@dataclass(frozen=True)
class Table:
    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[str]]


@dataclass(frozen=True)
class Line:
    """Points (x, y), or (x, y, lowest y, highest y). A ``guide`` is no measurement."""

    name: str
    points: Sequence[tuple[Any, ...]]
    guide: bool = False


@dataclass(frozen=True)
class Chart:
    """A line chart. ``x`` and ``y`` say what the axes show."""

    title: str
    x: str
    y: str
    lines: Sequence[Line]


@dataclass(frozen=True)
class Bar:
    """The total cost of one job's full run. ``share``: of the highest total, 0 to 1."""

    name: str
    share: float
    total: str
    detail: str


@dataclass(frozen=True)
class Findings:
    """A study's answer: as a stable code in ``verdict``, and in words in ``message``.

    The verdict is "unknown" if there is no answer. ``data`` has the figures for programs.
    """

    verdict: str
    message: str
    tables: Sequence[Table] = ()
    bars: Sequence[Bar] = ()
    charts: Sequence[Chart] = ()
    notes: Sequence[str] = ()
    data: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class Report(Findings):
    """The findings of the study ``name``. ``cost``: of its trials; None without prices."""

    name: str
    kind: str
    question: str
    cost: float | None
    currency: str | None


def format_figure(figure: Any, format_value: Callable[[Any], str], missing: str = "-") -> str:
    """Format a value, or a MedianRange as "12 s (11 to 14)"."""
    if not isinstance(figure, MedianRange):
        return missing if figure is None else format_value(figure)
    value, low, high = map(format_value, figure)
    units = {text.partition(" ")[2] for text in (value, low, high)}
    if len(units) == 1 and value.count(" ") <= 1:  # a text like "1 h 5 min" must stay whole
        low = low.partition(" ")[0]
        high = high.partition(" ")[0]
    return value if low == high else f"{value} ({low} to {high})"


def flatten_ranges(row: Mapping[str, Any]) -> dict[str, Any]:
    """Return a row for JSON, in which each MedianRange becomes NAME, NAME_low and NAME_high."""
    flat = dict(row)
    for name, cell in row.items():
        if isinstance(cell, MedianRange):
            flat |= {name: cell.value, f"{name}_low": cell.low, f"{name}_high": cell.high}
    return flat


def thin_out(points: Sequence[T]) -> Sequence[T]:
    """Return at most ``MAX_POINTS`` evenly spaced points."""
    return points[:: 1 + len(points) // MAX_POINTS]
