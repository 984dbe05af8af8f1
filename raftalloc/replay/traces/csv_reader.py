"""Streaming CSV reader whose errors name the file, line and column."""

from __future__ import annotations

import csv
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from decimal import Decimal, InvalidOperation

from raftalloc.core.model.quantities import NAME_BYTES_MAX
from raftalloc.errors import InvalidRequest

MILLISECONDS_MAX = 1 << 50
"""Upper bound on trace times: beyond any real trace, yet safe from int64 overflow."""


@dataclass(frozen=True, slots=True)
class Row:
    """One row, accessed by column name. A missing optional column reads as an empty cell."""

    path: str
    line: int
    columns: Mapping[str, int]
    cells: Sequence[str]

    def error(self, column: str, problem: str, remedy: str) -> InvalidRequest:
        """Build the error for an invalid cell."""
        return InvalidRequest(f"{self.path}, line {self.line}, column {column}", problem, remedy)

    def text(self, column: str) -> str:
        """Return the cell without surrounding whitespace."""
        index = self.columns.get(column)
        return "" if index is None else self.cells[index].strip()

    def name(self, column: str, default: str = "") -> str:
        """Parse a printable identifier of 1 to 256 bytes, using `default` for an empty cell."""
        value = self.text(column) or default
        if not value:
            raise self.error(column, "is empty", "use a name of 1 to 256 bytes")
        if len(value.encode()) > NAME_BYTES_MAX or not value.isprintable():
            raise self.error(
                column,
                f"{value[:32]!r} is not a valid name",
                "use 1 to 256 bytes without control characters",
            )
        return value

    def integer(self, column: str, *, default: int | None = None, low: int, high: int) -> int:
        """Parse an integer in [low, high], rounding fractions up as for any imported demand."""
        cell = self.text(column)
        if not cell and default is not None:
            return default
        if cell.isascii() and cell.isdigit() and len(cell) <= 19:
            value = int(cell)
        else:
            value = _ceiling(self._decimal(column, cell))
        if not low <= value <= high:
            raise self.error(
                column, f"{cell} is out of range", f"use a number from {low} to {high}"
            )
        return value

    def milliseconds(self, column: str) -> int | None:
        """Parse seconds into milliseconds, rounding up. Return None for an empty cell."""
        cell = self.text(column)
        if not cell:
            return None
        value = _ceiling(self._decimal(column, cell) * 1000)
        if not 0 <= value <= MILLISECONDS_MAX:
            raise self.error(
                column,
                f"{cell} s is out of range",
                "use a non-negative number of seconds, e.g. 12 or 12.345",
            )
        return value

    def _decimal(self, column: str, cell: str) -> Decimal:
        try:
            value = Decimal(cell)
        except InvalidOperation:
            value = Decimal("NaN")
        # Check the exponent before any arithmetic, so that 1e999999999 is cheap to reject.
        if not value.is_finite() or value.adjusted() > 18:
            raise self.error(column, f"{cell[:32]!r} is not a valid number", "use a decimal number")
        return value


def _ceiling(value: Decimal) -> int:
    whole = int(value)
    return whole + 1 if value > whole else whole


@contextmanager
def open_csv(
    path: str, *, required: Sequence[str], optional: Sequence[str]
) -> Iterator[Iterator[Row]]:
    """Open a CSV file and provide a lazy iterator over its rows, ignoring unknown columns.

    Raises:
        InvalidRequest: The file is unreadable, the header lacks a required column or repeats one,
            or a row's length differs from the header's.
    """
    try:
        with open(path, encoding="utf-8-sig", newline="") as file:
            yield _read_rows(path, file, required, optional)
    except OSError as error:
        raise InvalidRequest(path, error.strerror or str(error), "check the path") from error
    except UnicodeDecodeError as error:
        raise InvalidRequest(path, "is not UTF-8 text", "save the CSV file as UTF-8") from error


def _read_rows(
    path: str, file: Iterable[str], required: Sequence[str], optional: Sequence[str]
) -> Iterator[Row]:
    reader = csv.reader(file)
    try:
        header = next(reader, [])
        columns = _parse_header(path, [cell.strip() for cell in header], required, optional)
        for cells in reader:
            line = reader.line_num  # The row's last line, if a quoted cell spans several.
            if not cells:
                continue
            if len(cells) != len(header):
                raise InvalidRequest(
                    f"{path}, line {line}",
                    f"expected {len(header)} cells, got {len(cells)}",
                    "use one cell per header column, and quote cells that contain a comma",
                )
            yield Row(path, line, columns, cells)
    except csv.Error as error:
        raise InvalidRequest(
            f"{path}, line {reader.line_num}", f"is not valid CSV ({error})", "check the quotes"
        ) from error


def _parse_header(
    path: str, header: Sequence[str], required: Sequence[str], optional: Sequence[str]
) -> dict[str, int]:
    location = f"{path}, line 1"
    missing = [column for column in required if column not in header]
    if missing:
        raise InvalidRequest(
            location,
            f"the header has no column {', '.join(missing)}",
            f"the columns are {', '.join([*required, *optional])} (see docs/guides/replay.md)",
        )
    known = [column for column in header if column in required or column in optional]
    for column in known:
        if known.count(column) > 1:
            raise InvalidRequest(location, f"duplicate column {column}", "remove one of them")
    return {column: header.index(column) for column in known}
