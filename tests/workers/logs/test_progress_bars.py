"""Output that overwrites itself, as a terminal shows it."""

import pytest

from workers.logs.parsing import render_line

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
