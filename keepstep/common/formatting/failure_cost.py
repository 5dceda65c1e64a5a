"""What a failure would cost, in words, for commands and pages."""

from __future__ import annotations

from keepstep.common.formatting.units import format_duration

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
    text = (
        f"repeats {format_steps(steps, seconds) if steps else 'no finished step'}, "
        f"and {SOURCES[source]}"
    )
    return (
        f"{text}. More than half of its workers share one machine, and would fail together"
        if shares_machine
        else text
    )


def format_steps(steps: int, seconds: float | None) -> str:
    return (
        f"{steps:,} "
        f"step{'s' * (steps != 1)}{f' ({_format_rough_duration(seconds)})' if seconds else ''}"
    )


def _format_rough_duration(seconds: float) -> str:
    return f"about {format_duration(round(seconds))}" if seconds >= 1 else "under 1 s"
