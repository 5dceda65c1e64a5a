"""Numbers and labels as text: durations, bytes, money, speeds, the ledger's buckets and log lines.

Commands, pages and reports use these, so that they show the same words for the same fact.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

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


SOURCES = {
    "memory": "resumes from memory",
    "peer": "resumes from other nodes' memory",
    "storage": "resumes from the newest checkpoint",
    "none": "starts over, because the job has no checkpoint yet",
}


def describe_lost_work(
    steps: int, seconds: float | None, source: str, shares_machine: bool = False
) -> str:
    """Return `repeats 3 steps (about 6 s), and resumes from memory`."""
    lost_steps = format_steps(steps, seconds) if steps else "no finished step"
    text = f"repeats {lost_steps}, and {SOURCES[source]}"
    if shares_machine:
        text += ". More than half of its workers share one machine, and would fail together"
    return text


def format_steps(steps: int, seconds: float | None) -> str:
    """Return `3 steps (about 6 s)`, or `3 steps` without a duration."""
    noun = "step" if steps == 1 else "steps"
    duration = f" ({_format_rough_duration(seconds)})" if seconds else ""
    return f"{steps:,} {noun}{duration}"


def _format_rough_duration(seconds: float) -> str:
    return f"about {format_duration(round(seconds))}" if seconds >= 1 else "under 1 s"


BUCKETS = {
    "productive": "training new steps",
    "data_wait": "waiting for data",
    "communication": "waiting for other ranks",
    "checkpoint": "saving state",
    "between_steps": "work between steps",
    "recovery": "recovering from failures",
    "repeated_steps": "repeating lost steps",
    "moving": "moving to other nodes",
    "preparing": "preparing the nodes",
    "startup": "starting",
    "first_step": "first step, compiling",
    "ending": "ending",
    "unmeasured": "no steps reported",
    "spare": "spare nodes",
    "idle_gpus": "holding idle GPUs",
}
# The buckets that count seconds. The other two have only a cost.
TIMED = tuple(name for name in BUCKETS if name not in ("spare", "idle_gpus"))


NO_TIME = "-"


def label_line(text: str, rank: int | None, time: str | None) -> str:
    """Prefix a line with its time and rank, unless they are None.

    A labeled line gets a newline if it lacks one, so that the next label begins a line. A progress
    bar keeps its final carriage return instead.
    """
    label = ""
    if time is not None:
        label += f"{time} "
    if rank is not None:
        label += f"[rank {rank}] "
    if label and not text.endswith(("\r", "\n")):
        text += "\n"
    return label + text


def label_note(text: str, time: str | None) -> str:
    """Return one of KeepStep's own lines, with its time unless that is None."""
    return label_line(f"[keepstep] {text}\n", None, time)
