"""Measures JSON before it is parsed, because its objects can take 50 times the memory of their
text.

PURE.
"""

from __future__ import annotations

import re
from itertools import islice

from keepstep.system.compat import POSSESSIVE

_STRING = rf'"[^"\\]*{POSSESSIVE}(?:\\.[^"\\]*{POSSESSIVE})*{POSSESSIVE}(?:"|\\?\Z)'
# Matches up to the next comma or opening bracket outside strings, without backtracking, so in
# linear time.
_ENTRY = re.compile(
    rf'(?:[^",\[{{]+{POSSESSIVE}|{_STRING})*{POSSESSIVE}(?:[,\[{{]|\Z)'.encode(), re.DOTALL
)


def has_more_entries(data: bytes | bytearray, limit: int) -> bool:
    """Return whether all lists and mappings together have more than ``limit`` entries."""
    entries_over_limit = islice(_ENTRY.finditer(data), limit, None)
    return next(entries_over_limit, None) is not None
