"""The speed of a job in words, for commands and pages."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any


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


def find_last_step_time(job: Mapping[str, Any], ranks: Sequence[Mapping[str, Any]]) -> str | None:
    """Return when a running job finished its newest step; None if the ranks don't show that.

    The arguments are answers of the REST API, and the result is one of its times.
    """
    if job["state"] != "RUNNING":
        return None
    # A large job reports its ranks less often than its step, so their times may be outdated.
    step = job["step"]
    if step is not None and all((rank["step"] or 0) < step for rank in ranks):
        return None
    return max((rank["step_at"] for rank in ranks if rank["step_at"]), default=None)
