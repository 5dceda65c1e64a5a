"""Show output that overwrites itself, such as progress bars, as a terminal would. PURE.

A carriage return moves to the start of the line, a backspace one character back. The text after it
overwrites what was there.
"""

from __future__ import annotations

import re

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
