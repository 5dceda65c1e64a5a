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
LOG_PEAK_RATIO = 10  # a peak this many times the median would flatten the rest of a linear curve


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
        if self.log:
            return math.log(value / self.low, self.high / self.low)
        return (value - self.low) / (self.high - self.low)

    def percent(self, value: float) -> str:
        return f"{self.share(value):.2%}"


def fit_value_scale(values: Sequence[float]) -> AxisScale:
    """Return a scale that spans ``values``. It is logarithmic if a peak would flatten the rest."""
    low = min(values)
    high = max(values)
    return AxisScale(low, high, log=low > 0 and high >= LOG_PEAK_RATIO * median_low(values))


def choose_value_ticks(scale: AxisScale) -> list[float]:
    """Return up to six round values within the scale."""
    if scale.high - scale.low < 1e-300:  # all values are equal
        return [scale.low]
    if scale.log:
        # Use powers of ten. If there are few, add their triples. If there are many, skip some.
        powers = range(math.floor(math.log10(scale.low)), math.floor(math.log10(scale.high)) + 1)
        factors = (1, 3) if len(powers) <= 3 else (1,)
        stride = math.ceil(len(powers) / 6)
        ticks = [factor * 10.0**power for power in powers[::stride] for factor in factors]
        return [tick for tick in ticks if scale.low <= tick <= scale.high]
    # Round the interval up to 1, 2, 5 or 10 times a power of ten.
    min_interval = (scale.high - scale.low) / 5
    unit = 10.0 ** math.floor(math.log10(min_interval))
    for factor in (1, 2, 5):
        if unit * factor >= min_interval:
            return _list_multiples(scale, unit * factor)
    return _list_multiples(scale, unit * 10)


def choose_time_ticks(scale: AxisScale) -> list[tuple[float, str]]:
    """Return round Unix times with their labels in the reader's zone. Midnight shows the date."""
    min_interval_s = (scale.high - scale.low) / TIME_TICKS
    # Take the shortest round interval that gives few enough ticks. Beyond those, take whole days.
    whole_days_s = math.ceil(min_interval_s / DAY) * DAY
    interval_s = next(
        (seconds for seconds in INTERVALS_S if seconds >= min_interval_s), whole_days_s
    )
    clock_format = "%H:%M:%S" if interval_s < 60 else "%H:%M"
    # Shift the scale by the zone's offset, so that the ticks are round on the reader's clock.
    utc_offset_s = (to_local_time(scale.high).utcoffset() or timedelta()).total_seconds()
    local_scale = AxisScale(scale.low + utc_offset_s, scale.high + utc_offset_s)
    ticks = []
    # If no round time lies within the scale, its start gets the only tick.
    for local_s in _list_multiples(local_scale, interval_s) or [local_scale.low]:
        unix_s = local_s - utc_offset_s
        if local_s % DAY == 0:
            # ``local_s`` includes the zone's offset, so reading it as UTC gives the local date.
            label = f"{datetime.fromtimestamp(local_s, UTC):%b %-d}"
        else:
            label = to_local_time(unix_s).strftime(clock_format)
        ticks.append((unix_s, label))
    return ticks


def _list_multiples(scale: AxisScale, interval: float) -> list[float]:
    """Return the multiples of ``interval`` that lie within the scale."""
    return [
        number * interval
        for number in range(math.ceil(scale.low / interval), math.floor(scale.high / interval) + 1)
    ]
