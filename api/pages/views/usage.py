"""The periods on offer on the usage page, and its chart of days. PURE."""

from __future__ import annotations

import math
from datetime import date, timedelta
from typing import Literal

from api.pages.charts.lines import ChartAxis, ChartPoint, ChartSeries, LineChart
from keepstep import schemas
from keepstep.common.formatting.units import format_amount

DAY_TICKS = 7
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


def build_usage_chart(by_day: schemas.UsageReport, first: date, last: date) -> LineChart | None:
    """Chart the usage from the day ``first`` to the day ``last``; None for a single day.

    A day without a record of idle GPUs is a gap in their line.
    """
    days = [first + timedelta(number) for number in range((last - first).days + 1)]
    if len(days) <= 1:
        return None
    total = by_day["total"]
    field = FIELD_BY_BASIS[total["basis"]]
    nothing: dict[str | None, float | None] = {str(day): 0.0 for day in days}
    lines = {"All jobs": nothing | {row["key"]: row[field] for row in by_day["items"]}}
    if field == "cost":
        lost = {row["key"]: row["cost_of_failures"] for row in by_day["items"]}
        lines["Of that, lost to failures"] = nothing | lost
    if by_day["idle"] and by_day["idle"]["capacity_gpu_hours"] and field != "cpu_hours":
        lines["Idle GPUs"] = {row["day"]: row[field] for row in by_day["idle"]["days"]}
    ticks = [day.toordinal() for day in days[:: math.ceil(len(days) / DAY_TICKS)]]
    unit = total["currency"] if field == "cost" else None
    return LineChart(
        "Cost per day" if unit else "Usage per day",
        ChartAxis("Day (UTC)", lambda x: format_day(date.fromordinal(int(x))), ticks=ticks),
        ChartAxis(unit or total["basis"], format_amount, from_zero=True),
        [
            ChartSeries(name, [ChartPoint(day.toordinal(), values.get(str(day))) for day in days])
            for name, values in lines.items()
        ],
    )
