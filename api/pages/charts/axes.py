"""Scales and round tick marks."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from statistics import median_low

from api.pages.formats import DAY, to_local_time

INTERVALS_S = (1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200)
TIME_TICKS = 8
LOG_FROM = 10  # a peak this many times the median would flatten the rest of a linear curve


@dataclass(frozen=True)
class AxisScale:
    """Maps values to positions on a linear or logarithmic axis."""

    low: float
    high: float
    log: bool = False

    def share(self, value: float) -> float:
        """Return where ``value`` lies, from 0 to 1."""
        if self.high <= self.low:
            return 0.5
        value = max(self.low, min(self.high, value))
        return (
            math.log(value / self.low, self.high / self.low)
            if self.log
            else (value - self.low) / (self.high - self.low)
        )

    def percent(self, value: float) -> str:
        return f"{self.share(value):.2%}"


def fit_value_scale(values: Sequence[float]) -> AxisScale:
    low = min(values)
    high = max(values)
    return AxisScale(low, high, log=low > 0 and high >= LOG_FROM * median_low(values))


def choose_value_ticks(scale: AxisScale) -> list[float]:
    """Return up to six round values within the scale."""
    if scale.high - scale.low < 1e-300:
        return [scale.low]
    if scale.log:
        powers = range(math.floor(math.log10(scale.low)), math.floor(math.log10(scale.high)) + 1)
        factors = (1, 3) if len(powers) <= 3 else (1,)
        ticks = [
            factor * 10.0**power
            for power in powers[:: math.ceil(len(powers) / 6)]
            for factor in factors
        ]
        return [tick for tick in ticks if scale.low <= tick <= scale.high]
    least = (scale.high - scale.low) / 5
    unit = 10.0 ** math.floor(math.log10(least))
    return _multiples(
        scale, unit * next((factor for factor in (1, 2, 5) if unit * factor >= least), 10)
    )


def choose_time_ticks(scale: AxisScale) -> list[tuple[float, str]]:
    """Return round Unix times with their labels in the reader's zone. Midnight shows the date."""
    least = (scale.high - scale.low) / TIME_TICKS
    interval = next(
        (seconds for seconds in INTERVALS_S if seconds >= least), math.ceil(least / DAY) * DAY
    )
    clock = "%H:%M:%S" if interval < 60 else "%H:%M"
    ahead = (to_local_time(scale.high).utcoffset() or timedelta()).total_seconds()
    times = _multiples(AxisScale(scale.low + ahead, scale.high + ahead), interval) or [
        scale.low + ahead
    ]
    return [
        (
            at - ahead,
            to_local_time(at - ahead).strftime(clock)
            if at % DAY
            else f"{datetime.fromtimestamp(at, UTC):%b %-d}",
        )
        for at in times
    ]


def _multiples(scale: AxisScale, interval: float) -> list[float]:
    return [
        number * interval
        for number in range(math.ceil(scale.low / interval), math.floor(scale.high / interval) + 1)
    ]
