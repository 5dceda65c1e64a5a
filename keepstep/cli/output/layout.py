"""Wraps text and tables to the width of a terminal. PURE.

Invariants: words and text in `backquotes` are never broken, so people can copy paths, ids and
commands; a line exceeds the width only if one word does; only columns in ``cut`` lose text.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import zip_longest

from rich.cells import cell_len, set_cell_size

GAP = 2
INDENT = 4  # of continuation lines
MIN_CUT = 10  # cells that remain of a cut column
MIN_PROSE = 30  # cells below which prose gets a line of its own
_WORD = r"(?:`[^`]*`|[^\s`]|`)+"


def wrap_text(text: str, width: int | None, indent: int = 0) -> list[str]:
    """Break ``text`` into lines of at most ``width`` cells, or only at its own line breaks if None.

    Indent continuation lines.
    """
    lines = []
    for paragraph in text.split("\n"):
        line = ""
        for blank, word in re.findall(rf"(\s*)({_WORD})", paragraph.rstrip()):
            if line and width is not None and cell_len(line + blank + word) > width:
                lines.append(line)
                line = " " * indent
                blank = ""
            line += blank + word
        lines.append(line)
    return lines


def longest_word_width(texts: Iterable[str]) -> int:
    """Return the width of the longest word, in cells."""
    return max((cell_len(word) for text in texts for word in re.findall(_WORD, text)), default=0)


def choose_columns(
    columns: Sequence[str],
    rows: Sequence[Sequence[str]],
    width: int | None,
    optional: Sequence[str],
) -> list[int]:
    """Return the positions of the columns that let each row fit on one line.

    ``optional`` columns are added in that order, if they have
    space. Returns all columns if even the others do not fit.
    """
    widths = {
        name: GAP + max(map(cell_len, cells))
        for name, *cells in zip(columns, columns, *rows, strict=True)
    }
    kept = {name for name in columns if name not in optional}
    if width is None or (free_width := width + GAP - sum(widths[name] for name in kept)) < 0:
        return [*range(len(columns))]
    for name in optional:
        if name in widths and widths[name] <= free_width:
            kept.add(name)
            free_width -= widths[name]
    return [at for at, name in enumerate(columns) if name in kept]


class TableLayout:
    """A table whose rows take several lines if they exceed ``width`` cells (None: no limit).

    Columns in ``cut`` are shortened first. The
    last column may wrap.
    """

    def __init__(
        self,
        columns: Sequence[str],
        rows: Sequence[Sequence[str]],
        width: int | None,
        cut: Collection[str] = (),
    ) -> None:
        self._cut = {at for at, name in enumerate(columns) if name in cut and width is not None}
        self._widths = [
            max(cell_len(line) for cell in cells for line in cell.split("\n"))
            for cells in zip(columns, *rows, strict=True)
        ]
        self._groups = [[*range(len(columns))]]  # columns that share a line
        if width is not None:
            for at in self._cut:
                over = sum(self._widths) + GAP * (len(columns) - 1) - width
                self._widths[at] = max(
                    min(MIN_CUT, self._widths[at]), self._widths[at] - max(0, over)
                )
            self._break(width, longest_word_width(row[-1] for row in rows))

    def _break(self, width: int, longest: int) -> None:
        """Spread the columns over lines.

        ``longest``: width of the longest word in the last column.
        """
        self._groups = [[]]
        used = 0
        for at, wanted in enumerate(self._widths):
            last = at == len(self._widths) - 1
            if (
                wanted > width - used
                and self._groups[-1]
                and not (last and width - used >= max(MIN_PROSE, longest))
            ):
                self._groups.append([])
                used = INDENT
            self._widths[at] = min(wanted, width - used)
            self._groups[-1].append(at)
            used += self._widths[at] + GAP

    def lines(self, row: Sequence[str]) -> Iterator[list[str]]:
        """Yield the lines of a row, each as a list of padded cells."""
        for number, group in enumerate(self._groups):
            cells = [
                [_shorten_text(row[at], self._widths[at])]
                if at in self._cut
                else wrap_text(row[at], self._widths[at])
                for at in group
            ]
            for texts in zip_longest(*cells, fillvalue=""):
                padded = [
                    text + " " * (self._widths[at] + GAP - cell_len(text))
                    for at, text in zip(group, texts, strict=True)
                ]
                yield [" " * INDENT * (number > 0), *padded]


def _shorten_text(text: str, width: int) -> str:
    return text if cell_len(text) <= width else f"{set_cell_size(text, width - 1)}…"
