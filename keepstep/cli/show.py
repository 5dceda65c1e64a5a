"""Prints results: tables for people, JSON for programs. Results go to stdout, remarks to stderr.

Text from jobs, files and servers could manipulate the terminal, so it is never interpreted as
markup or control characters. After ``guard_streams``, everything printed to stdout and stderr is
escaped. Two outputs bypass that: the streams that ``raw_stream`` returns, for KeepStep's own
control characters, and logs, which keep their colors.
"""

from __future__ import annotations

import csv
import json
import os
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timezone
from textwrap import shorten
from typing import TYPE_CHECKING, Any, TextIO

from keepstep.cli.layout import (
    GAP,
    INDENT,
    TableLayout,
    choose_columns,
    longest_word_width,
    wrap_text,
)
from keepstep.common.formatting import format_bytes, format_duration, format_quantity
from keepstep.common.validation import escape_character, is_hidden
from keepstep.protocol.reasons import RECURRING
from keepstep.protocol.sanitizing import quote_job_text

if TYPE_CHECKING:
    from rich.console import Console

    from keepstep.schemas import Job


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
    if text.replace("\n", "").replace("\t", "").isprintable():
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


EXIT_CODES = {"SUCCEEDED": 0, "FAILED": 1, "CANCELLED": 3}
BAD_INPUT = 2
TIMED_OUT = 4
DEFAULT_WIDTH = 80  # of a terminal that does not report its width
INTERRUPTED = 130
MAX_EVIDENCE = 90  # characters
MAX_LEFT_OUT = 5  # ignore rules to list
COLORS = {
    "RUNNING": "green",
    "SUCCEEDED": "green",
    "FAILED": "red",
    "RECOVERING": "yellow",
    "CANCELLING": "yellow",
    "SUSPENDED": "blue",
}
COLORS |= {
    "healthy": "green",
    "warning": "yellow",
    "cordoned": "red",
    "draining": "red",
    "drained": "red",
    "lost": "red",
}


def print_json(value: Any, file: TextIO | None = None) -> None:
    """Print a value as one line of JSON, by default to stdout."""
    text = json.dumps(value, ensure_ascii=False)
    # Our stdout escapes unprintable characters, in a form that is not valid JSON. So if there are
    # any, let json.dumps escape them first.
    print(text if text.isprintable() else json.dumps(value), file=file)


def print_json_items(items: Iterable[Any]) -> None:
    print_json({"items": list(items), "next_cursor": None})


def print_csv(
    columns: Sequence[str], rows: Iterable[Iterable[Any]], file: TextIO | None = None
) -> None:
    """Print one line per row, by default to stdout. None becomes an empty cell."""
    print(",".join(columns), file=file)
    writer = csv.writer(file or sys.stdout, lineterminator="\n", quoting=csv.QUOTE_NONNUMERIC)
    # Escape texts, so that a spreadsheet does not run one as a formula.
    writer.writerows(
        [_escape_csv_text(value) if isinstance(value, str) else value for value in row]
        for row in rows
    )


def _escape_csv_text(text: str) -> str:
    text = escape_line(text)
    # A spreadsheet would run it as a formula.
    return f"'{text}" if text.lstrip().startswith(("=", "+", "-", "@")) else text


def escape_line(text: str) -> str:
    return escape_controls(text).replace("\n", "\\n").replace("\t", "\\t")


def print_remark(text: str) -> None:
    """Print a remark to stderr."""
    if sys.stderr.isatty():
        raw_stream(sys.stderr).write(RESET)  # a rank's output may have left a color on
    print(
        "\n".join(wrap_text(escape_controls(text), _terminal_width(sys.stderr), INDENT)),
        file=sys.stderr,
        flush=True,
    )


def print_line(text: str) -> None:
    """Print a sentence to stdout."""
    print("\n".join(wrap_text(escape_controls(text), _terminal_width(sys.stdout), INDENT)))


def print_result(answer: Any, sentence: str, as_json: bool) -> None:
    """Print a command's result to stdout: ``answer`` as JSON, or else ``sentence``."""
    if as_json:
        print_json(answer)
    else:
        print_line(sentence)


def print_done(sentence: str, as_json: bool) -> None:
    """Print the result of a command that has no answer to show."""
    print_result({"message": sentence}, sentence, as_json)


def print_affected_jobs(job_ids: Sequence[str], summary: str, as_json: bool) -> None:
    print_result({"job_ids": job_ids}, f"{summary} {format_quantity(len(job_ids), 'job')}", as_json)


def print_table(
    columns: Sequence[str], rows: Iterable[Sequence[Any]], cut: Iterable[str] = ()
) -> None:
    """Print a table.

    None becomes a dash. Columns in ``cut`` may be shortened on a narrow terminal.
    """
    texts = [[escape_controls(format_cell(value)) for value in row] for row in rows]
    grid = TableLayout(columns, texts, _terminal_width(sys.stdout), [*cut])
    _print_styled([(text, "bold") for text in line] for line in grid.lines(columns))
    _print_styled(
        [(text, _color_for(text)) for text in line] for row in texts for line in grid.lines(row)
    )


def print_listing(
    columns: Sequence[str], rows: Iterable[Sequence[Any]], optional: Sequence[str]
) -> None:
    """Print a table with one line per row.

    A narrow terminal leaves out ``optional`` columns, of which the first is the most important.
    """
    texts = [[escape_controls(format_cell(value)) for value in row] for row in rows]
    kept_indexes = choose_columns(columns, texts, _terminal_width(sys.stdout), optional)
    shown_columns = [columns[index] for index in kept_indexes]
    print_table(shown_columns, [[row[index] for index in kept_indexes] for row in texts])


def print_facts(pairs: Iterable[tuple[str, Any]]) -> None:
    """Print names and values, one pair a line.

    A value goes below its name if one of its words is too long to fit beside it.
    """
    facts = [(name, escape_controls(format_cell(value))) for name, value in pairs]
    name_width = max(len(name) for name, _ in facts) + GAP
    width = _terminal_width(sys.stdout)
    for name, text in facts:
        fits_beside = width is None or longest_word_width([text]) <= width - name_width
        indent = name_width if fits_beside else INDENT
        lines = wrap_text(text, None if width is None else width - indent)
        first_line = lines.pop(0) if fits_beside else ""
        _print_styled(
            [
                [(name.ljust(name_width), "bold"), (first_line, _color_for(text))],
                *([(" " * indent + line, "")] for line in lines),
            ]
        )


def open_console() -> Console:
    """Return stdout for KeepStep's own control characters. It does not escape text."""
    from rich.console import Console  # slow to import

    return Console(file=raw_stream(sys.stdout), highlight=False)


def _print_styled(lines: Iterable[list[tuple[str, str]]]) -> None:
    """Print lines, each a list of (text, style)."""
    terminal = open_console() if sys.stdout.isatty() else None
    for parts in lines:
        if terminal is None:
            print("".join(text for text, _ in parts).rstrip())
        else:
            from rich.text import Text

            text = Text.assemble(*parts)
            text.rstrip()
            terminal.print(text, soft_wrap=True)


def _terminal_width(stream: TextIO) -> int | None:
    """Return the terminal's width in columns; None for a file or pipe, whose lines stay whole."""
    if not stream.isatty():
        return None
    try:
        return os.get_terminal_size(stream.fileno()).columns or DEFAULT_WIDTH
    except OSError:
        return DEFAULT_WIDTH


def _color_for(text: str) -> str:
    return COLORS.get(text.strip(), "")


def format_cell(value: Any) -> str:
    """Format a value for people."""
    if value is None or value == "":
        return "-"
    if isinstance(value, float):
        return f"{value:.4g}"
    if isinstance(value, dict):
        return " ".join(f"{name}={format_cell(item)}" for name, item in value.items()) or "-"
    if isinstance(value, list):
        return ", ".join(map(format_cell, value)) or "-"
    return str(value)


def parse_time(at: str) -> datetime:
    return datetime.fromisoformat(at.replace("Z", "+00:00"))  # Python 3.10 does not know Z


def format_time(at: str | None) -> str | None:
    """Format an API time in the local time zone, such as `Nov 30 22:01:02`.

    Other years than this one are named.
    """
    if at is None:
        return None
    time = parse_time(at).astimezone()
    year = "" if time.year == datetime.now().year else f", {time.year}"
    return f"{time:%b} {time.day}{year} {time:%H:%M:%S}"


def format_age(at: str) -> str:
    """Format the time since ``at``."""
    return format_duration(round((datetime.now(timezone.utc) - parse_time(at)).total_seconds()))


def format_time_until(at: str) -> str:
    """Format the time until ``at``."""
    return format_duration(round((parse_time(at) - datetime.now(timezone.utc)).total_seconds()))


def print_closing_remarks(job: Job) -> None:
    """Print the warnings of an ended job to stderr, and then what to do next."""
    if job["rehearsal"] and job["state"] == "SUCCEEDED":  # it may be far up in the log
        print_remark(job["rehearsal"]["message"])
    for text in format_warnings(job["warnings"]):
        print_remark(f"warning: {text}")
    if job["next_step"]:
        print_remark(f"next step: {job['next_step']}")


def print_upload_summary(summary: dict[str, Any]) -> None:
    """Print what is uploaded of a working directory, and what each ignore rule leaves out."""
    files = format_quantity(summary["files"], "file")
    print_remark(f"upload: {files}, {format_bytes(summary['bytes'])}")
    if names := ", ".join(summary["env_files"]):
        print_remark(f"secret: {names}: the job gets it, but downloads leave it out")
    for item in summary["left_out"][:MAX_LEFT_OUT]:
        unnamed = item["count"] - len(item["paths"])
        paths = ", ".join(item["paths"]) + (f" and {unnamed} more" if unnamed else "")
        print_remark(f"left out: {paths}: {item['rule']}")
    more = len(summary["left_out"]) - MAX_LEFT_OUT
    if more > 0:
        print_remark(f"left out: more by {more} other rules; --json lists them")


def format_event(event: Mapping[str, Any]) -> str:
    return f"{event['reason']}: {event['message']}"


def format_evidence(incident: Mapping[str, Any]) -> str:
    """Return what shows a failure, short enough for a row."""
    return shorten(incident["evidence"], MAX_EVIDENCE, placeholder="…")


def format_warnings(warnings: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return one text per warning. Of those that recur, return only the newest, with its time."""
    # A recurring warning is stored under its reason, so a newer one replaces it. Others are stored
    # under their text, which only drops exact repeats.
    texts = {}
    for warning in warnings:
        reason = warning["reason"]
        text = format_event(warning)
        if reason in RECURRING:
            earlier_note = ", and earlier" if reason in texts else ""
            texts[reason] = f"{text} ({format_time(warning['at'])}{earlier_note})"
        else:
            texts[text] = text
    return [*texts.values()]


def format_protection(job: Mapping[str, Any]) -> str:
    """Return the job's level of protection with its cost, or nothing until the level is known.

    A level below "snapshots" also gets its reason and remedy.
    """
    level: str = job["protection"] or ""
    if level in ("", "snapshots"):
        # The events of a followed log have no ``rank_loss``.
        return f"{level}. {job['protection_cost']}" if job.get("rank_loss") else level
    if level == "own_checkpoints" and not job["protection_tested"]:
        level += ", untested"
    explanation = ". ".join(filter(None, (job["protection_reason"], job["protection_remedy"])))
    return f"{level}. {job['protection_cost']}. {quote_job_text(explanation)}"
