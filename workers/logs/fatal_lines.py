"""Keeps the lines with which a library ends a rank.

Hundreds of stack frames may follow them, so the log's tail is not enough. PURE.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from keepstep.accelerators.error_texts import ABORTED_BY_GLOO
from keepstep.accelerators.vendors import VENDORS
from keepstep.frameworks.registry import LOST_PEER_ABORTS

# Bytes kept around a marker.
BEFORE = 400
AFTER = 1000
LINE_CHARS = 500
RECENT_S = 60.0  # an older line did not end the rank
SURVIVED_S = 1.0  # nor did one that a step followed this much later
_RAISED = b"Error: "
_LOST_PEER = tuple(text.encode() for text in (ABORTED_BY_GLOO, *LOST_PEER_ABORTS))
_GPU_ERRORS = (
    *dict.fromkeys(marker.encode() for vendor in VENDORS for marker in vendor.aborts),
    _RAISED,
)
# The end of a traceback.
_EXCEPTION = re.compile(rb"^(?:\[rank\d+\]: )?(?:\w+\.)*[A-Z]\w*Error: ", re.MULTILINE)


class _MarkedLine(NamedTuple):
    position: int  # of the marker in the output
    at: float
    text: bytes


class FatalLineBuffer:
    """The newest line with each marker.

    One thread may feed it while another reads. Times are Unix times.
    """

    def __init__(self, has_gpus: bool = True) -> None:
        self._markers = (*_LOST_PEER, *_GPU_ERRORS) if has_gpus else _LOST_PEER
        self.printed_at = 0.0
        self._kept: dict[bytes, _MarkedLine] = {}
        self._end = b""  # of the output so far, because a line may arrive in pieces
        self._size = 0

    def feed(self, data: bytes, now: float) -> None:
        """Take the next piece of output, with its secrets masked."""
        if not data:
            return
        text = self._end + data
        first = max(0, len(self._end) - AFTER)
        offset = self._size - len(self._end)
        for marker in self._markers:
            at = text.rfind(marker, first)
            if at >= 0 and marker is _RAISED:
                at = max((found.start() for found in _EXCEPTION.finditer(text, first)), default=-1)
            if at >= 0:
                start = max(text.rfind(b"\n", 0, at) + 1, text.rfind(b"\r", 0, at) + 1, at - BEFORE)
                old = self._kept.get(marker)
                self._kept[marker] = _MarkedLine(
                    offset + at,
                    old.at if old and old.position == offset + at else now,
                    text[start : at + AFTER],
                )
        self._end, self._size, self.printed_at = (
            text[-BEFORE - AFTER :],
            self._size + len(data),
            now,
        )

    def find_failure_lines(self, failed_at: float, step_at: float | None) -> str:
        """Return the lines that may explain a failure.

        ``step_at``: when the rank finished its last step.
        """
        since = max(failed_at - RECENT_S, (step_at or 0.0) - SURVIVED_S)
        lines = (
            line
            for kept in sorted(self._kept.copy().values())
            if kept.at >= since
            for line in _message(kept.text)
        )
        return "\n".join(dict.fromkeys(lines))


def _message(text: bytes) -> list[str]:
    """Return the first line, and the detail that NCCL adds below it."""
    lines = text.decode("utf-8", "replace").splitlines()
    detail = lines[3:4] if len(lines) > 2 and lines[2].endswith("Last error:") else []
    return [line.strip()[:LINE_CHARS] for line in (lines[0], *detail) if line.strip()]
