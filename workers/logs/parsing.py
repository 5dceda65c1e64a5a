"""Finds what matters in a rank's raw output. PURE.

- Progress bars overwrite themselves with carriage returns and backspaces. We show each line as a
  terminal would.
- A library may end a rank with one line, which hundreds of stack frames follow. We keep such lines,
  because the log's tail is not enough.
"""

import re
from typing import NamedTuple

from keepstep.frameworks.registry import LOST_PEER_ABORTS
from keepstep.system.accelerators.error_texts import ABORTED_BY_GLOO
from keepstep.system.accelerators.vendors import VENDORS

_TOKEN = re.compile(r"\x1b\[[0-9;?]*[ -/]*[@-~]|.", re.DOTALL)
_ERASE = re.compile(r"\x1b\[[02]?K")  # clears the line from the cursor on

_OVERWRITTEN = re.compile(rb"^[^\n]*\r(?=[^\r\n])", re.MULTILINE)


def render_line(line: str) -> str:
    """Return the final look of one line, including its newline.

    Colors stay with their characters.
    """
    if "\r" not in line and "\b" not in line:
        return line
    body = line.removesuffix("\n")
    shown: list[str] = []
    # Each carriage return begins a new state of the line. It covers the older ones up to its own
    # length, so we go backward, and add only what sticks out.
    for state in reversed(body.split("\r")):
        # A state that clears the line hides all older ones.
        erases = "\x1b" in state and _ERASE.search(state) is not None
        if erases or len(state) > len(shown):
            shown += _split_into_cells(state)[len(shown) :]
        if erases:
            break
    return "".join(shown) + line[len(body) :]


def without_overwritten(data: bytes | bytearray) -> bytes:
    """Remove the states that later ones in the same line cover.

    Fast, and enough to limit how much we keep.
    """
    return _OVERWRITTEN.sub(b"", data)


def render_lines(text: str) -> list[str]:
    """Return the lines as a terminal shows them, without newlines."""
    return [render_line(line) for line in text.split("\n")]


def _split_into_cells(state: str) -> list[str]:
    """Return the visible characters of one state, each with the escape sequences before it."""
    if "\b" not in state and "\x1b" not in state:
        return list(state)
    cells: list[str] = []
    cursor = 0
    pending_escapes = ""
    for token in _TOKEN.findall(state):
        if token == "\b":
            cursor = max(0, cursor - 1)
        elif _ERASE.fullmatch(token):
            del cells[cursor:]
        elif len(token) > 1:  # any other escape sequence, such as a color
            pending_escapes += token
        else:
            cells[cursor : cursor + 1] = [pending_escapes + token]
            cursor += 1
            pending_escapes = ""
    if pending_escapes and cells:
        cells[-1] += pending_escapes
    return cells


# Bytes kept around a marker.
BYTES_BEFORE = 400
BYTES_AFTER = 1000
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
    at: float  # when it was printed
    text: bytes


class FatalLineBuffer:
    """Watches a rank's output for markers of fatal errors, and keeps the newest line with each.

    One thread may feed it while another reads. Times are Unix times.
    """

    def __init__(self, has_gpus: bool = True) -> None:
        self._markers = (*_LOST_PEER, *_GPU_ERRORS) if has_gpus else _LOST_PEER
        self.printed_at = 0.0
        self._line_by_marker: dict[bytes, _MarkedLine] = {}
        self._last_bytes = b""  # we keep them, because a line may arrive in pieces
        self._total_bytes = 0

    def feed(self, data: bytes, now: float) -> None:
        """Search the next piece of output for markers. Its secrets must already be masked."""
        if not data:
            return
        text = self._last_bytes + data
        text_position = self._total_bytes - len(self._last_bytes)  # within the whole output
        # A marker in the last bytes is found again, because more of its line may have arrived.
        search_from = max(0, len(self._last_bytes) - BYTES_AFTER)
        for marker in self._markers:
            index = text.rfind(marker, search_from)
            # The marker "Error: " is common, so it counts only as the last line of a traceback.
            if index >= 0 and marker is _RAISED:
                exceptions = _EXCEPTION.finditer(text, search_from)
                index = max((match.start() for match in exceptions), default=-1)
            if index < 0:
                continue
            line_start = max(text.rfind(b"\n", 0, index), text.rfind(b"\r", 0, index)) + 1
            start = max(line_start, index - BYTES_BEFORE)
            position = text_position + index
            # If we have seen this very marker before, it keeps the time of its first sighting.
            earlier = self._line_by_marker.get(marker)
            printed_at = earlier.at if earlier and earlier.position == position else now
            line = text[start : index + BYTES_AFTER]
            self._line_by_marker[marker] = _MarkedLine(position, printed_at, line)
        self._last_bytes = text[-BYTES_BEFORE - BYTES_AFTER :]
        self._total_bytes += len(data)
        self.printed_at = now

    def find_failure_lines(self, failed_at: float, step_at: float | None) -> str:
        """Return the lines that may explain a failure.

        ``step_at``: when the rank finished its last step.
        """
        # A line did not end the rank if it is old, or if the rank finished a step well after it.
        since = max(failed_at - RECENT_S, (step_at or 0.0) - SURVIVED_S)
        # Iterate over a copy, because another thread may call ``feed`` meanwhile.
        lines = (
            line
            for marked in sorted(self._line_by_marker.copy().values())
            if marked.at >= since
            for line in _extract_message(marked.text)
        )
        return "\n".join(dict.fromkeys(lines))


def _extract_message(text: bytes) -> list[str]:
    """Return the first line, and the detail that NCCL adds below it."""
    lines = text.decode("utf-8", "replace").splitlines()
    # NCCL announces its detail in the third line, and prints it in the fourth.
    has_detail = len(lines) > 2 and lines[2].endswith("Last error:")
    detail = lines[3:4] if has_detail else []
    return [line.strip()[:LINE_CHARS] for line in (lines[0], *detail) if line.strip()]
