"""Escapes control characters in text from jobs, files and servers, which could otherwise manipulate
the terminal.

Invariant: after ``guard_streams``, everything printed to stdout and stderr is escaped. Two outputs
bypass it: the streams that ``raw_stream`` returns, for KeepStep's own control characters, and logs,
which keep their colors.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable
from typing import Any, TextIO

from keepstep.common.validation.invisible_characters import escape_character, is_hidden

RESET = "\x1b[0m"
LONGEST_SEQUENCE = 4096  # characters; a longer one that is split between chunks is shown as text
_COLOR = r"\[[0-9;:]*m"
_SEQUENCE = r"\[[0-?]*[ -/]*[@-~]|[\]PX^_][^\x07\x1b\n]*(?:\x07|\x1b\\)|[ -/]*[0-OQ-WYZ\\`-~]"
# Starts with a single character class, which makes the search three times faster.
_CONTROL = re.compile(
    rf"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f](?!(?<=\x1b){_COLOR})(?:(?<=\x1b)(?:{_SEQUENCE}))?"
)
_INCOMPLETE_SEQUENCE = re.compile(r"\x1b(?:\[[0-?]*[ -/]*|[\]PX^_][^\x07\x1b\n]*\x1b?|[ -/]*)\Z")


def escape_controls(text: str) -> str:
    """Escape control characters, direction marks and zero-width characters, except newlines and
    tabs.
    """
    if text.isprintable():
        return text
    return "".join(c if c in "\n\t" or not is_hidden(c) else escape_character(c) for c in text)


class _EscapingStream:
    """A text stream that escapes control characters."""

    def __init__(self, stream: TextIO) -> None:
        self.wrapped = stream

    def write(self, text: str) -> int:
        return self.wrapped.write(escape_controls(text))

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.wrapped, name)


def guard_streams() -> None:
    """Escape control characters, and characters that the terminal cannot encode, on stdout and
    stderr.
    """
    for name in ("stdout", "stderr"):
        stream = raw_stream(getattr(sys, name))
        stream.reconfigure(errors="backslashreplace")  # type: ignore[attr-defined]
        setattr(sys, name, _EscapingStream(stream))


def raw_stream(stream: TextIO) -> TextIO:
    """Return the original stream that ``guard_streams`` has wrapped, which escapes nothing."""
    return stream.wrapped if isinstance(stream, _EscapingStream) else stream


class LogPrinter:
    """Prints the output of ranks, in chunks that may end anywhere.

    Unless ``raw``, it keeps colors, drops other escape sequences, and escapes other control
    characters.
    """

    def __init__(self, raw: bool = False) -> None:
        self._raw = raw
        self._held_back = ""  # an incomplete escape sequence at the end of the last chunk
        self._out = raw_stream(sys.stdout)

    def write(self, text: str) -> None:
        self._out.write(text if self._raw else self._filter_chunk(self._held_back + text))

    def _filter_chunk(self, text: str) -> str:
        """Return the text to print now. An escape sequence that is cut off waits for its rest."""
        incomplete = _INCOMPLETE_SEQUENCE.search(text, max(0, len(text) - LONGEST_SEQUENCE))
        self._held_back = incomplete[0] if incomplete else ""
        return keep_only_colors(text.removesuffix(self._held_back))

    def end(self) -> None:
        """Write the rest and reset the colors."""
        self._out.write(keep_only_colors(self._held_back) + (RESET if self._out.isatty() else ""))
        self._held_back = ""


def keep_only_colors(text: str) -> str:
    """Drop escape sequences except colors, and escape control characters except carriage
    returns.
    """

    def drop_or_escape(match: re.Match[str]) -> str:
        is_sequence = len(match[0]) > 1
        return "" if is_sequence else escape_character(match[0])

    return _CONTROL.sub(drop_or_escape, text)
