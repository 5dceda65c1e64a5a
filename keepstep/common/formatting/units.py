"""Formats durations, shares, bytes, money and lists.

Commands, pages and reports use these, so that they show the same figure for the same fact.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

CURRENCY_SIGNS = {"USD": "$", "EUR": "€", "GBP": "£"}


def format_duration(seconds: float | None) -> str:
    """Return 12.5 ms, 24.1 s, 1 min 45 s, 12 min, 5 h 3 min, 36 h or 9 d 4 h.

    Empty if the duration is unknown.
    """
    if seconds is None or not math.isfinite(seconds):
        return ""
    if seconds < 1e-6:
        return "0 s"
    # The next two limits are where three digits would round up to 1000 ms and to 60 s.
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
    """Return money or GPU hours with two decimals.

    An amount below 0.1 gets up to six, so that it keeps two significant digits.
    """
    decimals = min(6, 1 - math.floor(math.log10(amount))) if 0 < amount < 0.1 else 2
    return f"{amount:,.{decimals}f}"


def format_money(amount: float, currency: str | None) -> str:
    """Return 8,264.40 USD, or only the amount if there is no currency."""
    return f"{format_amount(amount)} {currency or ''}".rstrip()


def format_money_with_sign(amount: float, currency: str) -> str:
    """Return $8,264.40, or 8,264.40 CHF for a currency without a sign."""
    if currency in CURRENCY_SIGNS:
        return CURRENCY_SIGNS[currency] + format_amount(amount)
    return format_money(amount, currency)


def format_quantity(amount: float, noun: str) -> str:
    """Return "1 node", "0.5 CPUs" or "1,000,000 files"."""
    return f"{amount:,.10g} {noun}{'' if amount == 1 else 's'}"


def format_percent(share: float | None, decimals: int = 0, *, separator: str = " ") -> str:
    """Return 0.12 as 12 %. Empty if the share is unknown."""
    if share is None:
        return ""
    return f"{100 * share:.{decimals}f}{separator}%"


def format_number(value: float) -> str:
    """Return three significant digits, or all digits before the point: 0.123, 12.3, 12,346."""
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def format_bytes(count: int) -> str:
    """Return bytes in the largest binary unit that fits: 512 B, 1.5 GiB."""
    amount = float(count)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if amount < 1024:
            return f"{amount:.4g} {unit}"
        amount /= 1024
    return f"{amount:.4g} TiB"


def format_decimal_bytes(count: float) -> str:
    """Return bytes in kB, MB, GB or TB: 0.512 kB, 1.61 GB."""
    for unit, unit_bytes in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6)):
        if count >= unit_bytes:
            return f"{format_number(count / unit_bytes)} {unit}"
    return f"{format_number(count / 1e3)} kB"


def format_mib(count: int) -> str:
    """Return bytes in MiB, so that the figures of one message compare easily: 1536.0 MiB."""
    return f"{count / 2**20:.1f} MiB"


def format_mib_or_gib(count: int) -> str:
    """Return bytes as 0.5 MiB or 1.5 GiB."""
    return f"{count / 2**30:.1f} GiB" if count >= 2**30 else format_mib(count)


def format_names(names: Sequence[str], limit: int = 3) -> str:
    """Return "a, b, c and 2 more"."""
    listed = ", ".join(names[:limit])
    return f"{listed} and {len(names) - limit} more" if len(names) > limit else listed


def join_sentences(*texts: str) -> str:
    """Return the texts that are not empty, each with a capital first letter and a period."""
    return " ".join(f"{text[0].upper()}{text[1:].removesuffix('.')}." for text in texts if text)


def _join_units(count: int, small_per_large: int, large_unit: str, small_unit: str) -> str:
    """Return a count of small units in two units: 105 seconds become "1 min 45 s"."""
    large_count, small_count = divmod(count, small_per_large)
    return (
        f"{large_count:,} {large_unit} {small_count} {small_unit}"
        if small_count
        else f"{large_count:,} {large_unit}"
    )
