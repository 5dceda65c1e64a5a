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

    ``optional`` columns are added in that order, if they have space. If even the required ones do
    not fit, return all columns.
    """
    widths = {
        name: GAP + max(map(cell_len, [name, *cells]))
        for name, *cells in zip(columns, *rows, strict=True)
    }
    all_positions = list(range(len(columns)))
    if width is None:
        return all_positions
    kept = {name for name in columns if name not in optional}
    free_width = width + GAP - sum(widths[name] for name in kept)  # the last column needs no gap
    if free_width < 0:
        return all_positions
    for name in optional:
        if name in widths and widths[name] <= free_width:
            kept.add(name)
            free_width -= widths[name]
    return [index for index, name in enumerate(columns) if name in kept]


class TableLayout:
    """A table whose rows take several lines if they exceed ``width`` cells (None: no limit).

    Columns in ``cut`` are shortened first. The last column may wrap.
    """

    def __init__(
        self,
        columns: Sequence[str],
        rows: Sequence[Sequence[str]],
        width: int | None,
        cut: Collection[str] = (),
    ) -> None:
        self._cut_columns = {
            index for index, name in enumerate(columns) if name in cut and width is not None
        }
        self._widths = [
            max(cell_len(line) for cell in cells for line in cell.split("\n"))
            for cells in zip(columns, *rows, strict=True)
        ]
        self._line_groups = [[*range(len(columns))]]  # columns that share a line
        # First shorten the columns in ``cut`` until the table fits. If that is not enough, rows
        # take several lines.
        if width is not None:
            for index in self._cut_columns:
                table_width = sum(self._widths) + GAP * (len(columns) - 1)
                excess = max(0, table_width - width)
                min_width = min(MIN_CUT, self._widths[index])
                self._widths[index] = max(min_width, self._widths[index] - excess)
            self._spread_over_lines(width, longest_word_width(row[-1] for row in rows))

    def _spread_over_lines(self, width: int, longest_word: int) -> None:
        """Put the columns side by side, and start a new line for one that does not fit.

        ``longest_word``: the width of the longest word in the last column.
        """
        self._line_groups = [[]]
        used_width = 0
        for index, column_width in enumerate(self._widths):
            free_width = width - used_width
            is_last = index == len(self._widths) - 1
            # The last column may stay on this line and wrap there, if enough space is left for its
            # text.
            can_wrap_here = is_last and free_width >= max(MIN_PROSE, longest_word)
            is_line_empty = not self._line_groups[-1]
            if column_width > free_width and not is_line_empty and not can_wrap_here:
                self._line_groups.append([])
                used_width = INDENT
            self._widths[index] = min(column_width, width - used_width)
            self._line_groups[-1].append(index)
            used_width += self._widths[index] + GAP

    def lines(self, row: Sequence[str]) -> Iterator[list[str]]:
        """Yield the lines of a row, each as a list of its indent and its padded cells."""
        for number, group in enumerate(self._line_groups):
            indent = " " * INDENT if number > 0 else ""
            lines_of_cells = [self._fit_cell(row[index], index) for index in group]
            for texts in zip_longest(*lines_of_cells, fillvalue=""):
                padded = [
                    text + " " * (self._widths[index] + GAP - cell_len(text))
                    for index, text in zip(group, texts, strict=True)
                ]
                yield [indent, *padded]

    def _fit_cell(self, text: str, index: int) -> list[str]:
        """Shorten or wrap a cell to the width of column ``index``, and return its lines."""
        if index in self._cut_columns:
            return [_shorten_text(text, self._widths[index])]
        return wrap_text(text, self._widths[index])


def _shorten_text(text: str, width: int) -> str:
    return text if cell_len(text) <= width else f"{set_cell_size(text, width - 1)}…"
