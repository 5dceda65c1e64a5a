"""The periods on offer on the usage page, and its chart of days. PURE."""

from __future__ import annotations

from datetime import date, timedelta
from typing import Literal

from api.pages.formats import DAY
from api.pages.views import charts
from keepstep import schemas

COLORS = {"Jobs": "var(--go)", "Lost to failures": "var(--lost)", "Idle GPUs": "var(--edge)"}
FIELD_BY_BASIS: dict[str, Literal["cost", "gpu_hours", "cpu_hours"]] = {
    "cost": "cost",
    "GPU hours": "gpu_hours",
    "CPU hours": "cpu_hours",
}


def list_periods(today: date) -> dict[str, tuple[date, date]]:
    """Return the first and last day of each period on offer."""
    end_of_last_month = today.replace(day=1) - timedelta(1)
    return {
        "Today": (today, today),
        "Last 7 days": (today - timedelta(6), today),
        "Last 30 days": (today - timedelta(29), today),
        "This month": (today.replace(day=1), today),
        "Last month": (end_of_last_month.replace(day=1), end_of_last_month),
    }


def format_day(day: date) -> str:
    return f"{day:%b} {day.day}"


def build_usage_chart(by_day: schemas.UsageReport, first: date, last: date) -> charts.Figure | None:
    """Chart the usage from the day ``first`` to the day ``last``; None for a single day."""
    if not date.min < first < last:
        return None
    total = by_day["total"]
    field = FIELD_BY_BASIS[total["basis"]]
    bars = {"Jobs": {row["key"]: row[field] for row in by_day["items"]}}
    if field == "cost":
        lost = {row["key"]: row["cost_of_failures"] or 0 for row in by_day["items"]}
        bars["Jobs"] = {day: (cost or 0) - lost[day] for day, cost in bars["Jobs"].items()}
        bars["Lost to failures"] = {**lost}
    if by_day["idle"] and by_day["idle"]["capacity_gpu_hours"] and field != "cpu_hours":
        bars["Idle GPUs"] = {row["day"]: row[field] for row in by_day["idle"]["days"]}
    traces = [
        {
            "type": "bar",
            "name": name,
            "x": [*amounts],
            "y": [*amounts.values()],
            "width": 800 * DAY,  # in milliseconds
            "marker": {"color": COLORS[name], "line": {"width": 0}},
        }
        for name, amounts in bars.items()
    ]
    unit = total["currency"] if field == "cost" else total["basis"]
    panel = charts.ChartPanel(f"{unit} per day", traces, 220, {"hoverformat": ",.2f"})
    # A bar is centered on the start of its day.
    days = [f"{first - timedelta(1)} 12:00", f"{last} 12:00"]
    x_axis = {"type": "date", "range": days, "tickformat": "%b %-d", "showgrid": False}
    return charts.stack_panels([panel], x_axis, barmode="stack", showlegend=True)
