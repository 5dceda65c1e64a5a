"""Finds the error texts of GPU libraries in an exception or in output. PURE."""

from __future__ import annotations

import re
from typing import NamedTuple

from keepstep.accelerators.error_texts import GpuFault
from keepstep.accelerators.vendors import VENDORS

_SOURCES = dict.fromkeys(source for vendor in VENDORS for source in vendor.errors)
_ROWS = sorted(
    (
        (row, re.compile(source.before + re.escape(row.text)))
        for source in _SOURCES
        for row in source.texts
    ),
    key=lambda each: each[0].fault,
)


class GpuFaultMatch(NamedTuple):
    fault: GpuFault
    text: str  # of the row
    line: str  # that contains it


def find_fault(text: str) -> GpuFaultMatch | None:
    """Return the error in ``text`` that explains the others, or None if it has no known one."""
    for row, pattern in _ROWS:
        for line in text.splitlines() if row.text in text else ():
            if row.text in line and pattern.search(line):
                return GpuFaultMatch(row.fault, row.text, line.strip())
    return None
