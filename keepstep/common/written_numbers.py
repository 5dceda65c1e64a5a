"""Reads numbers as people write them in a job file. PURE."""

from __future__ import annotations

import math
import re
from contextlib import suppress
from typing import Any


def read_number(value: Any) -> Any:
    """Return the number that a text such as "2", "0100" or "1e5" means, and else ``value``.

    A whole number is an int. But "10.000" is not, because its author may mean ten thousand.
    """
    if not isinstance(value, str | float):
        return value
    with suppress(ValueError):
        number = float(value)
        if number.is_integer() and abs(number) < 2**53 and not re.search(r"\.000$", str(value)):
            return int(number)
        return number if math.isfinite(number) else value
    return value
