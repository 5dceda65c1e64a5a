"""Finds the error texts of GPU libraries in an exception or in output. PURE."""

from __future__ import annotations

import re
from typing import NamedTuple

from keepstep.system.accelerators.error_texts import GpuFault
from keepstep.system.accelerators.vendors import VENDORS

_SOURCES = dict.fromkeys(source for vendor in VENDORS for source in vendor.errors)
_ERRORS_BY_PRIORITY = sorted(
    (
        (row, re.compile(source.before + re.escape(row.text)))
        for source in _SOURCES
        for row in source.texts
    ),
    key=lambda each: each[0].fault,
)


class GpuFaultMatch(NamedTuple):
    fault: GpuFault
    text: str  # the known error text that matched
    line: str  # the whole line that contains it


def find_fault(text: str) -> GpuFaultMatch | None:
    """Return the error in ``text`` that explains the others, or None if it has no known one.

    One error often causes others, so we try the known texts in the order of ``GpuFault``, which has
    causes before their effects. A text counts only with the context that its pattern demands, such
    as "CUDA error: " before it.
    """
    for error, pattern in _ERRORS_BY_PRIORITY:
        if error.text not in text:
            continue
        for line in text.splitlines():
            if error.text in line and pattern.search(line):
                return GpuFaultMatch(error.fault, error.text, line.strip())
    return None
