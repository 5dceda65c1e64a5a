"""The speed of a job in words, for commands and pages."""

from __future__ import annotations


def format_speed(steps_per_second: float | None) -> str:
    """Return `38.3 steps/s`, or `3.6 s/step` for slow steps. Empty if the speed is unknown."""
    if not steps_per_second:
        return ""
    if steps_per_second > 1:
        amount = steps_per_second
        unit = "steps/s"
    else:
        amount = 1 / steps_per_second
        unit = "s/step"
    return f"{amount:,.0f} {unit}" if amount >= 100 else f"{amount:.3g} {unit}"
