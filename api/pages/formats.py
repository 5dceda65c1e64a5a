"""Formats numbers, times and money for people.

Invariants: an unknown value (None) becomes empty text, never 0; times are in the reader's zone.
"""

from __future__ import annotations

import math
from datetime import UTC, datetime

from api.pages.time_zone import ZONE
from keepstep.common.formatting.units import format_duration, format_money_with_sign, format_percent

HOUR = 3600
DAY = 86400
# The estimate of a very slow job can be later than any date.
LAST_TIME = datetime(9999, 1, 1, tzinfo=UTC).timestamp()


def count(value: float | None) -> str:
    """Return a whole number with commas: 69,803."""
    return "" if value is None else f"{value:,.0f}"


def plural(value: int, noun: str) -> str:
    """Return a count with its noun: 1 node, 2 nodes."""
    suffix = "" if value == 1 else "s"
    return f"{count(value)} {noun}{suffix}"


def number(value: float | str | None) -> str:
    """Return a measured value with about four digits: 2.281, 12,346, NaN.

    REST answers have NaN and infinity as text.
    """
    if value is None:
        return ""
    value = float(value)
    if math.isnan(value):
        return "NaN"
    return count(value) if 1000 <= abs(value) < 1e12 else f"{value:.4g}"


def percent(share: float | None, decimals: int = 0) -> str:
    """Return a share from 0 to 1 in percent."""
    return format_percent(share, decimals, separator="")


def money(amount: float | None, currency: str = "USD") -> str:
    """Return an amount with its currency."""
    if amount is None:
        return ""
    return format_money_with_sign(amount, currency)


def to_local_time(at: float) -> datetime:
    """Return a Unix time in the reader's zone."""
    return datetime.fromtimestamp(min(at, LAST_TIME), ZONE.get())


def unix(time: str) -> float:
    """Return a time of a REST answer in Unix seconds."""
    return datetime.fromisoformat(time).timestamp()


def zone(at: float) -> str:
    """Return the name of the reader's zone at a Unix time: UTC, CET."""
    return f"{to_local_time(at):%Z}"


def when(at: float | None, now: float, seconds: bool = False) -> str:
    """Return a Unix time as 02:14 today, Tue 15:35 in the coming days, else Dec 20 17:48.

    Distant times have a year and no clock.
    """
    if at is None:
        return ""
    time = to_local_time(at)
    days_ahead = (time.date() - to_local_time(now).date()).days
    clock = f"{time:%H:%M:%S}" if seconds else f"{time:%H:%M}"
    if days_ahead == 0:
        return clock
    if 0 < days_ahead < 7:
        return f"{time:%a} {clock}"
    if abs(days_ahead) < 180:
        return f"{time:%b} {time.day} {clock}"
    return f"{time:%b} {time.day}, {time.year}"


def ago(at: float | None, now: float) -> str:
    """Return the distance to a Unix time: 35 min ago, in 36 h."""
    if at is None:
        return ""
    distance = round(now - at, 0)
    duration = format_duration(abs(distance))
    return f"{duration} ago" if distance >= 0 else f"in {duration}"
