"""Full-screen terminal helpers: tables that fit the window, and the quit key."""

import asyncio
import os
import sys
import termios
import tty
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from rich.text import Text

from raftalloc.cli.wrapping import wrap

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftalloc.cli.table import Table

_GAP: Final = "  "
_SECTION_LINES_MIN: Final = 2
_DETAIL_LINES_MIN: Final = 4


def fit_table(table: Table, width: int, optional: Sequence[str] = ()) -> list[Text]:
    """Render a table from `output.table` with one line per row.

    If it is too wide, drop the `optional` columns in order, then shorten the widest text columns.
    """
    declared = table.to_rich().columns
    columns = [
        (
            column,
            [Text(str(column.header), style="dim"), *(Text(str(cell)) for cell in column.cells)],
        )
        for column in declared
    ]
    widths = [max(cell.cell_len for cell in cells) for _, cells in columns]

    def excess() -> int:
        return sum(each + len(_GAP) for each in widths if each) - len(_GAP) - width

    headers = [str(column.header) for column in declared]
    for header in optional:
        if excess() > 0 and header in headers:
            widths[headers.index(header)] = 0
    textual = [place for place, column in enumerate(declared) if column.justify == "left"]
    for _ in range(excess()):
        widest = max(textual, key=widths.__getitem__)
        widths[widest] = max(widths[widest] - 1, 1)
    shown = []
    for (column, cells), size in zip(columns, widths, strict=True):
        if size:
            for cell in cells:
                _shorten(cell, size)
                cell.align("right" if column.justify == "right" else "left", size)
            shown.append(cells)
    return [Text(_GAP).join(row) for row in zip(*shown, strict=True)]


def _shorten(cell: Text, width: int) -> None:
    """Truncate a cell. On a terminal, end it after a word, since a cut number reads as another."""
    if cell.cell_len > width and sys.stdout.isatty():
        cell.plain = f"{wrap(cell.plain, width - 2)[0]} …"
    cell.truncate(width, overflow="ellipsis")


def fit_sections(
    overview: Sequence[Sequence[Text]], details: Sequence[Sequence[Text]], height: int
) -> list[Text]:
    """Stack sections in `height` lines, cutting the details first and saying how much is hidden."""
    sections = [*overview, *details]
    sizes = [len(section) for section in sections]
    spaced = sum(sizes) + len(sections) - 1 <= height
    for first, minimum in ((len(overview), _DETAIL_LINES_MIN), (0, _SECTION_LINES_MIN)):
        while sum(sizes) > height and (longest := max(sizes[first:], default=0)) > minimum:
            sizes[sizes.index(longest, first)] -= 1
    lines: list[Text] = []
    for section, size in zip(sections, sizes, strict=True):
        if lines and spaced:
            lines.append(Text())
        lines += section[:size]
        if size < len(section):
            lines[-1] = Text(f"... {len(section) - size + 1} more", style="dim")
    return lines


@contextmanager
def on_quit_key(callback: Callable[[], object]) -> Iterator[None]:
    """Call `callback` on the running loop when `q` is pressed, if both streams are a terminal."""
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        yield
        return
    descriptor = sys.stdin.fileno()
    loop = asyncio.get_running_loop()

    def read_keys() -> None:
        keys = os.read(descriptor, 64)
        if not keys or b"q" in keys.lower():
            callback()

    settings = termios.tcgetattr(descriptor)
    tty.setcbreak(descriptor, termios.TCSANOW)
    loop.add_reader(descriptor, read_keys)
    try:
        yield
    finally:
        loop.remove_reader(descriptor)
        termios.tcsetattr(descriptor, termios.TCSANOW, settings)
