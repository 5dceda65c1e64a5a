"""The keys by which release 0.3 recognized a stage, which included the script's line numbers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

# No hash equals it. It stands in the place of an unnamed stage, and the hyperparameters of a named.
RELEASE = "0.3"


def read_key_fields(saved: list[str]) -> dict[str, Any]:
    """Return the exact part of a saved key, as the fields of a ``StageKey``."""
    job, name, place, loops, command_and_lines, program, shell = saved[:7]
    if not place:
        return {"command": name, "hyperparameters": RELEASE, "job": job}
    script = "" if shell else program
    return {
        "command": command_and_lines,
        "place": RELEASE,
        "loops": loops,
        "job": job,
        "script": script,
    }


def is_same_stage(
    saved: Any, key: Any, origin: tuple[list[str], ...], hash_value: Callable[[object], str]
) -> bool:
    """Return whether the stage with today's ``key`` and this ``origin`` had the key ``saved``."""
    if not key.place:  # it has a name
        return bool(saved.command == key.command)
    *command, scalars = origin
    loops = hash_value(scalars) if scalars else ""
    return (saved.command, saved.loops) == (hash_value(command), loops)
