"""Waits for a condition, for longer on a busy machine."""

import time
from collections.abc import Callable
from typing import Any

from tests.machine_speed import stretch_by_load


def wait_for(what: str, check: Callable[[], Any], limit_s: float = 60.0) -> Any:
    """Return the first true answer of ``check``. Expensive checks run less often, so that jobs get the CPU."""
    first_check = time.monotonic()
    while (began := time.monotonic()) < first_check + stretch_by_load(limit_s):
        answer = check()
        if answer:
            return answer
        time.sleep(min(0.05 + 10 * (time.monotonic() - began), 0.25))
    raise AssertionError(f"not within {limit_s:.0f} s: {what}; last answer {answer!r}")
