"""Formats durations, amounts and lists, so that commands, pages and reports show the same figure for the same fact."""

from __future__ import annotations

import math
from collections.abc import Sequence


def format_duration(seconds: float | None) -> str:
    """Return 12.5 ms, 24.1 s, 1 min 45 s, 12 min, 5 h 3 min, 36 h or 9 d 4 h. Empty if the duration is unknown."""
    if seconds is None or not math.isfinite(seconds):
        return ""
    if seconds < 1e-6:
        return "0 s"
    if seconds < 0.9995:
        return f"{seconds * 1000:.3g} ms"
    if seconds < 59.95:
        return f"{seconds:.3g} s"
    if seconds < 600:
        return _join_units(round(seconds), 60, "min", "s")
    minutes = round(seconds / 60)
    if minutes < 60:
        return f"{minutes} min"
    if minutes < 24 * 60:
        return _join_units(minutes, 60, "h", "min")
    hours = round(seconds / 3600)
    return f"{hours} h" if hours < 48 else _join_units(hours, 24, "d", "h")


def format_amount(amount: float) -> str:
    """Return money or GPU hours with two decimals, or with up to six so that a small amount keeps two digits."""
    decimals = min(6, 1 - math.floor(math.log10(amount))) if 0 < amount < 0.1 else 2
    return f"{amount:,.{decimals}f}"


def format_names(names: Sequence[str], limit: int = 3) -> str:
    """Return "a, b, c and 2 more"."""
    listed = ", ".join(names[:limit])
    return f"{listed} and {len(names) - limit} more" if len(names) > limit else listed


def _join_units(count: int, per_large: int, large: str, small: str) -> str:
    whole, rest = divmod(count, per_large)
    return f"{whole:,} {large} {rest} {small}" if rest else f"{whole:,} {large}"
