"""The reader's time zone. The script puts it into a cookie; without that, pages show UTC."""

from __future__ import annotations

import re
from contextvars import ContextVar
from datetime import UTC, timedelta, timezone, tzinfo
from zoneinfo import ZoneInfo

from starlette.requests import HTTPConnection
from starlette.types import ASGIApp, Receive, Scope, Send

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
    except (KeyError, ValueError, OSError):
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
