"""Formats numbers, times and money for people.

An unknown value (None) becomes empty text, never 0. Times are in the reader's zone, which the
pages' script puts into a cookie. Without that cookie, pages show UTC.
"""

import math
import re
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from zoneinfo import ZoneInfo

from starlette.requests import HTTPConnection
from starlette.types import ASGIApp, Receive, Scope, Send

from keepstep.common.formatting import format_duration, format_money_with_sign, format_percent

COOKIE = "keepstep_zone"
# The zone's name, and its minutes ahead of UTC now.
_COOKIE_PATTERN = re.compile(r"([\w/+-]{1,64}):(-?[0-9]{1,3})", re.ASCII)
ZONE: ContextVar[tzinfo] = ContextVar("zone", default=UTC)  # of the current request


def parse_zone_cookie(cookie: str) -> tzinfo:
    """Return the zone of a cookie such as "Europe/Berlin:60"; UTC if it is malformed."""
    match = _COOKIE_PATTERN.fullmatch(cookie)
    if not match:
        return UTC
    zone_name, offset_minutes = match.groups()
    try:
        return ZoneInfo(zone_name)
    except KeyError, ValueError, OSError:
        # Browsers use old names that many systems no longer know.
        return timezone(timedelta(minutes=int(offset_minutes)))


class TimeZoneMiddleware:
    """ASGI middleware that sets ``ZONE``."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            ZONE.set(parse_zone_cookie(HTTPConnection(scope).cookies.get(COOKIE, "")))
        await self._app(scope, receive, send)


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
