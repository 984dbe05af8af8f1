"""Text tables, and their form in a pipe or file. `terminal_layout` fits them to a terminal.

Rich is slow to import and to render, so it lays out only the tables that need wrapping.
"""

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

    import rich.table

GAP: Final = "  "


@dataclass(frozen=True, slots=True)
class Table:
    """Rows of printable cells. A trailing `#` in a column name marks it as right-aligned.

    `optional` names the columns that a narrow terminal may leave out, the most useful first.
    """

    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[str]]
    optional: Sequence[str] = ()

    def with_all_columns(self) -> Table:
        """Make every column required, for a command that cannot be repeated with `-o wide`."""
        return replace(self, optional=())

    def plain_lines(self, width: int) -> list[str] | None:
        """Return the header and the rows as Rich would print them, or None if only Rich can."""
        rows = [[name.rstrip("#") for name in self.columns], *self.rows]
        if self.title or not all(self._is_plain(row) for row in rows):
            return None
        widths = [max(map(len, cells)) for cells in zip(*rows, strict=True)]
        widths[-1] = max(widths[-1], 1)
        if sum(widths) + len(GAP) * (len(widths) - 1) > width:
            return None
        aligners = [str.rjust if name.endswith("#") else str.ljust for name in self.columns]
        return [
            GAP.join(
                align(cell, size) for align, cell, size in zip(aligners, row, widths, strict=True)
            )
            for row in rows
        ]

    def _is_plain(self, row: Sequence[str]) -> bool:
        return len(row) == len(self.columns) and all(
            cell.isascii() and "\n" not in cell and cell == cell.strip() for cell in row
        )

    def to_rich(self) -> rich.table.Table:
        """Build the equivalent Rich table."""
        import rich.table
        from rich.text import Text

        result = rich.table.Table(
            title=Text(self.title, style="bold"),
            title_justify="left",
            box=None,
            pad_edge=False,
            padding=(0, len(GAP), 0, 0),
        )
        for name in self.columns:
            result.add_column(
                Text(name.rstrip("#")),
                justify="right" if name.endswith("#") else "left",
                header_style="dim",
                overflow="fold",
            )
        for row in self.rows:
            result.add_row(*map(Text, row))
        return result

    __rich__ = to_rich
