"""Fit a table to a terminal without cutting a header, name or number.

Long cells wrap between words. Optional columns are left out if they would squeeze the others.
Columns that still do not fit continue on an indented line below each row.
"""

from dataclasses import dataclass
from itertools import zip_longest
from typing import TYPE_CHECKING, Final

from raftalloc.cli.table import GAP
from raftalloc.cli.wrapping import display_width, split_words, wrap

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.cli.table import Table

_SHORT_CELL: Final = 20
"""A cell up to this width, such as `WAITING 3`, never wraps."""
_READABLE_WIDTH: Final = 32
"""Only the most useful optional column may squeeze a wrapping column below this width."""
_INDENT: Final = "    "


@dataclass(frozen=True, slots=True)
class Layout:
    """The lines of a table, and the names of the columns that did not fit."""

    header: Sequence[str]
    body: Sequence[str]
    hidden: Sequence[str]


class _Column:
    """A column's header and cells, with its width when wrapped most and when not wrapped."""

    def __init__(self, declared: str, cells: Sequence[str], *, is_first: bool) -> None:
        self._is_first = is_first
        self.name = declared.rstrip("#")
        self.is_numeric = declared.endswith("#")
        self.cells = [self.name, *cells]
        self.is_empty = bool(cells) and all(cell.strip() in ("", "-") for cell in cells)
        lines = {line for cell in cells for line in cell.split("\n")}
        self.full_width = max(map(display_width, (self.name, *lines)))
        unbreakable = (word for line in lines for word in self._unbreakable_parts(line))
        self.min_width = max(map(display_width, (self.name, *unbreakable)))
        self.readable_width = max(self.min_width, min(self.full_width, _READABLE_WIDTH))

    def render(self, row: int, width: int) -> list[str]:
        """Return the aligned lines of a cell. Row 0 is the header."""
        lines = []
        cell = self.cells[row]
        for line in wrap(cell, width, self._indent(cell)):
            padding = " " * (width - display_width(line))
            lines.append(padding + line if self.is_numeric else line + padding)
        return lines

    def _indent(self, cell: str) -> str:
        """Return the indent that keeps a continued first cell from looking like a new row."""
        return " " * (len(cell) - len(cell.lstrip()) + 2) if self._is_first else ""

    def _unbreakable_parts(self, line: str) -> list[str]:
        if display_width(line) <= _SHORT_CELL:
            return [line]
        words = split_words(line)
        return [*words[:1], *(self._indent(line) + word.lstrip() for word in words[1:])]


def lay_out(table: Table, width: int, *, keep_all: bool = False) -> Layout:
    """Lay out a table in `width` terminal columns. Set `keep_all` to leave out no column."""
    columns = [
        _Column(name, [row[place] for row in table.rows], is_first=not place)
        for place, name in enumerate(table.columns)
    ]
    shown = columns
    if not keep_all:
        columns = [column for column in columns if not column.is_empty]
        shown = _select(columns, table.optional, width)
    rows: list[list[str]] = [[] for _ in range(len(table.rows) + 1)]
    for number, band in enumerate(_split_into_bands(shown, width)):
        indent = _INDENT if number else ""
        widths = _share_width(band, width - len(indent))
        for row, lines in enumerate(rows):
            lines += (indent + line for line in _render_row(band, widths, row) if line)
    # A column without a name is a chart, which repeats a number beside it.
    hidden = [each.name for each in columns if table.rows and each.name and each not in shown]
    return Layout(rows[0], [line for lines in rows[1:] for line in lines], hidden)


def _total(widths: Sequence[int]) -> int:
    return sum(widths) + len(GAP) * (len(widths) - 1)


def _select(columns: Sequence[_Column], optional: Sequence[str], width: int) -> list[_Column]:
    """Return the required columns and the optional ones that fit, trying the most useful first."""
    chosen = [column for column in columns if column.name not in optional]
    by_name = {column.name: column for column in columns}
    band_count = len(_split_into_bands(chosen, width))
    for column in filter(None, map(by_name.get, optional)):
        tried = [each for each in columns if each in chosen or each is column]
        if band_count > 1 or column.name == optional[0]:
            fits = len(_split_into_bands(tried, width)) <= band_count
        else:
            fits = _total([each.readable_width for each in tried]) <= width
        if fits:
            chosen = tried
    return chosen


def _split_into_bands(columns: Sequence[_Column], width: int) -> list[list[_Column]]:
    """Group the columns into bands that each fit one line. Most tables need only one."""
    if _total([column.min_width for column in columns]) <= width:
        return [list(columns)]
    bands = [[columns[0]]]
    for column in columns[1:]:
        indent = len(_INDENT) if len(bands) > 1 else 0
        if indent + _total([each.readable_width for each in (*bands[-1], column)]) > width:
            bands.append([])
        bands[-1].append(column)
    return bands


def _share_width(columns: Sequence[_Column], width: int) -> list[int]:
    """Give each column its minimum width, and the rest to the narrowest ones that wrap."""
    widths = [column.min_width for column in columns]
    for _ in range(width - _total(widths)):
        wrapping = [place for place, each in enumerate(columns) if widths[place] < each.full_width]
        if not wrapping:
            break
        widths[min(wrapping, key=widths.__getitem__)] += 1
    return widths


def _render_row(columns: Sequence[_Column], widths: Sequence[int], row: int) -> list[str]:
    cells = [column.render(row, width) for column, width in zip(columns, widths, strict=True)]
    return [
        GAP.join(part or " " * width for part, width in zip(parts, widths, strict=True)).rstrip()
        for parts in zip_longest(*cells)
    ]
