"""What the usage page shows: one unit for all amounts, the periods on offer, and the chart of days.

PURE.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import date, timedelta
from typing import NamedTuple

from api.pages import formats
from api.pages.charts.lines import ChartAxis, ChartPoint, ChartSeries, LineChart
from api.pages.views.performance import USES
from keepstep.common.formatting.ledger_buckets import OVERHEAD
from keepstep.common.formatting.units import format_amount
from orchestrator.core.ledger.idle_gpus import IdleGpuReport, IdleGpuTime
from orchestrator.core.ledger.totals import FAILURES, WASTES, LedgerTotals
from orchestrator.services.jobs.results.costs import UsageSubtotal
from workers.contract.timesheet import Bucket

GPU_HOURS = "GPU hours"
CPU_HOURS = "CPU hours"
DAY_TICKS = 7
# By the colors of ``USES``, for readers who do not train models.
MEANINGS = {
    "compute": "the work that you pay for",
    "comm": "GPUs exchange results, or wait for the slowest one",
    "data": "GPUs wait for the next examples",
    "save": "pauses to save progress",
    "between": "evaluation and the like",
    "lost": "restarts, and work that was done twice",
    "setup": "before the first step and after the last, and steps that verify a resume",
    "nodes": "installing packages, copying inputs, and planned moves",
    "unused": "GPUs that a job held, but did not use",
    "spare": "nodes that stand by for a faster recovery",
    "unmeasured": "KeepStep cannot tell what these jobs did",
}


class UsageShare(NamedTuple):
    color: str
    name: str
    explanation: str
    amount: float
    share: float


@dataclass(frozen=True)
class UsageUnit:
    """The unit of all amounts on the usage page: a currency, GPU hours or CPU hours."""

    name: str

    @property
    def is_money(self) -> bool:
        return self.name not in (GPU_HOURS, CPU_HOURS)

    def amount(self, totals: LedgerTotals, buckets: Iterable[Bucket] = Bucket) -> float | None:
        """Return the sum of ``buckets`` in this unit; None if all prices are missing."""
        if self.is_money:
            return totals.cost(buckets)
        hours = totals.gpu_hours if self.name == GPU_HOURS else totals.cpu_hours
        return sum(hours.get(bucket, 0.0) for bucket in buckets)

    def lost(self, totals: LedgerTotals) -> float | None:
        """Return what was lost to failures."""
        return self.amount(totals, FAILURES)

    def overhead(self, totals: LedgerTotals) -> float | None:
        """Return what was neither training, nor lost to failures, nor unmeasured."""
        return self.amount(totals, map(Bucket, OVERHEAD))

    def idle(self, idle: IdleGpuTime | None) -> float | None:
        """Return the idle time of GPUs in this unit; None if it is unknown in this unit."""
        if idle is None or self.name == CPU_HOURS:
            return None
        return idle.cost if self.is_money else idle.gpu_hours

    def number(self, amount: float | None) -> str:
        """Format for a table whose heading names the unit."""
        if amount is None:
            return "no price"
        if self.is_money:
            return formats.money(amount, self.name)
        return format_amount(amount)

    def text(self, amount: float | None) -> str:
        """Format an amount with its unit, for use in a sentence."""
        return self.number(amount) if self.is_money else f"{self.number(amount)} {self.name}"

    def parts(self, totals: LedgerTotals) -> list[UsageShare]:
        """Return what the amount was spent on. The shares add up to 1."""
        # USES groups the ledger's buckets, its categories of time, and gives each group a color.
        # ``basis`` computes shares of the cost, or else of the GPU or CPU hours.
        return [
            UsageShare(
                color,
                name[0].upper() + name[1:],
                MEANINGS[color],
                self.amount(totals, buckets) or 0.0,
                totals.basis.share(buckets),
            )
            for color, (name, buckets) in USES.items()
            if totals.basis.share(buckets) or self.amount(totals, buckets)
        ]


def split_gpu_hours(idle: IdleGpuTime) -> list[UsageShare]:
    """Split the cluster's GPU hours into held, idle and free, and idle and out of service."""
    # The first word of each part names its color. ``idle.gpu_hours`` counts all idle time,
    # including that of cordoned nodes.
    parts = (
        ("compute", "Held by jobs", "", idle.capacity_gpu_hours - idle.gpu_hours),
        (
            "between",
            "Idle and free",
            "no job asked for them, or none fit",
            idle.gpu_hours - idle.cordoned_gpu_hours,
        ),
        (
            "lost",
            "Idle and out of service",
            "their node was sick, or taken out by a person",
            idle.cordoned_gpu_hours,
        ),
    )
    return [
        UsageShare(color, name, explanation, hours, share=hours / idle.capacity_gpu_hours)
        for color, name, explanation, hours in parts
        if hours > 0
    ]


def choose_unit(
    totals: LedgerTotals, idle: IdleGpuReport | None, currency: str | None
) -> UsageUnit:
    """Choose the unit for all amounts on the page. Prefer money, then GPU hours."""
    no_job_ran = not totals.held_s
    idle_time_has_price = idle is not None and idle.total.cost is not None
    # Money needs a price for the jobs' time, or, if no job ran, for the idle GPUs.
    if currency and (totals.costs or (no_job_ran and idle_time_has_price)):
        return UsageUnit(currency)
    if any(totals.gpu_hours.values()) or no_job_ran:
        return UsageUnit(GPU_HOURS)
    return UsageUnit(CPU_HOURS)


def waste_name(totals: LedgerTotals) -> str:
    """Return the label of the largest kind of waste; "" if there is none."""
    waste = totals.largest_waste
    if waste is None:
        return ""
    if waste.kind == Bucket.UNMEASURED:
        return "No steps reported"
    return WASTES[waste.kind][1]  # an entry is (buckets, label, remedy)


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


def fill_missing_days(
    groups: Sequence[UsageSubtotal], first: date, last: date
) -> list[UsageSubtotal]:
    """Add the days from ``first`` to ``last`` on which no job ran."""
    days = (str(first + timedelta(number)) for number in range((last - first).days + 1))
    by_day = {day: UsageSubtotal(day, None, LedgerTotals()) for day in days}
    for group in groups:
        by_day[group.key or ""] = group
    return [by_day[day] for day in sorted(by_day)]


def build_usage_chart(
    days: Sequence[UsageSubtotal], idle: IdleGpuReport | None, unit: UsageUnit
) -> LineChart:
    """Chart the usage per day.

    ``days``: oldest first. A day without a price or without a record of idle GPUs is a gap.
    """
    xs = [date.fromisoformat(day.key or "").toordinal() for day in days]
    lines = {
        "All jobs": [unit.amount(day.totals) for day in days],
        "Of that, lost to failures": [unit.lost(day.totals) for day in days],
    }
    if idle and idle.total.capacity_gpu_hours and unit.idle(idle.total) is not None:
        lines["Idle GPUs"] = [unit.idle(idle.days.get(day.key or "")) for day in days]
    days_per_tick = max(1, math.ceil(len(xs) / DAY_TICKS))
    x_axis = ChartAxis(
        "Day (UTC)", lambda x: format_day(date.fromordinal(int(x))), ticks=xs[::days_per_tick]
    )
    series = [
        ChartSeries(name, [ChartPoint(x, y) for x, y in zip(xs, values, strict=True)])
        for name, values in lines.items()
    ]
    return LineChart(
        "Cost per day" if unit.is_money else "Usage per day",
        x_axis,
        ChartAxis(unit.name, unit.number, from_zero=True),
        series,
    )
