"""Remembers that the script exits with an error, because exit handlers cannot see the exit code."""

from collections.abc import Callable

exit_code = 0
failure_callbacks: list[Callable[[], None]] = []


def mark_failed(code: int) -> None:
    """Record the script's nonzero exit code, and call each of ``failure_callbacks``."""
    global exit_code
    exit_code = code
    for callback in failure_callbacks:
        callback()
