"""Times as the REST API shows them."""

from __future__ import annotations

from datetime import UTC, datetime

from keepstep.protocol.sanitizing import LATEST_TIME


def format_utc(at: float) -> str:
    """Format Unix seconds as ISO 8601 in UTC, with milliseconds and Z."""
    at = min(at, LATEST_TIME)  # a stored time may be older than this limit
    return datetime.fromtimestamp(at, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def format_log_time(nanoseconds: int) -> str | None:
    return format_utc(nanoseconds / 1e9) if nanoseconds else None


def format_optional_utc(at: float | None) -> str | None:
    return None if at is None else format_utc(at)
