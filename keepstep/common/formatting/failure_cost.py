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
