"""Output that overwrites itself, as a terminal shows it."""

from __future__ import annotations

import time

import pytest

from workers.logs.progress_bars import render_line, render_lines, without_overwritten

RED, END, CLEAR = "\x1b[31m", "\x1b[0m", "\x1b[K"


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("plain\n", "plain\n"),
        ("", ""),
        ("\r 1%\r 2%\r 3%\n", " 3%\n"),
        ("1%\r2%\r3%\r", "3%"),
        ("windows\r\n", "windows\n"),
        ("abcdef\rxy\n", "xycdef\n"),
        ("abcdefgh\rabcde\rxy", "xycdefgh"),
        ("a long state\r" + CLEAR + "short\n", "short\n"),
        ("a long state\r" + CLEAR + "\rhi\n", "hi\n"),
        ("working |\b/\b-\b\\\bdone\n", "working done\n"),
        ("ab\b\b\b\bx\n", "xb\n"),
        ("10/10 ====\b\b\b\b\b\b\b\b\b\b\r10/10 done\n", "10/10 done\n"),
        (f"{RED}old{END}\r{RED}new{END}\n", f"{RED}new{END}\n"),
        (f"{RED}error{END}\n", f"{RED}error{END}\n"),
        ("\r\r\r\n", "\n"),
        ("ü🚀\rx\n", "x🚀\n"),
    ],
)
def test_a_line_folds_to_its_visible_text(line: str, shown: str) -> None:
    assert render_line(line) == shown


def test_lines_end_with_newlines_only() -> None:
    assert render_lines("a\rb\nc\r\n\nd") == ["b", "c", "", "d"]


@pytest.mark.exhaustive
def test_a_long_bar_is_folded_at_once() -> None:
    bar = "".join(f"\r{RED}{n:>7}{END}/1000000 [####]" for n in range(200_000))
    plain = "x" * 2_000_000
    began = time.process_time()
    render_line(plain + "\r" + plain)
    whole = time.process_time() - began
    began = time.process_time()
    assert render_line(bar + "\n") == f"{RED} 199999{END}/1000000 [####]\n"
    without_overwritten(b"y" * 2_000_000 + b"\n" + bar.encode())
    assert time.process_time() - began < 50 * (whole + 0.1), "no worse than linear"


def test_overwritten_text_takes_no_room() -> None:
    assert without_overwritten(b"one\r\n\r1%\r2%\r3%\ntwo\nhalf\rfour\r") == b"one\r\n3%\ntwo\nfour\r"
