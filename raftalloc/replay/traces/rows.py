"""Parse the cells of a table row. Errors name the file, line and column."""

import math
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from typing import Final

from raftalloc.core.model.quantities import AMOUNT_MAX, NAME_BYTES_MAX
from raftalloc.errors import InvalidRequest
from raftalloc.replay.traces.dates import DATE_REMEDY, DateError, DateOrder, is_local_date
from raftalloc.replay.traces.text_file import Warn
from raftalloc.values.numbers import is_ambiguous, parse_number, split_unit, to_plain
from raftalloc.values.quantities import parse_amount
from raftalloc.values.text import quote, show
from raftalloc.values.times import exact_ms, is_relative_time, to_epoch_ms

INVALID_ROW: Final = "INVALID_ROW"
"""Skip reason: the row cannot be read."""
ODD_ROWS_MAX: Final = 10
"""Invalid rows that are named, and that a file may have even if they exceed a tenth of it."""
MILLISECONDS_MAX: Final = 1 << 50
"""Upper bound on trace times: beyond any real trace, yet safe from int64 overflow."""
INVALID_ROWS_MAX: Final = 10_000
"""Reading stops once this many rows, and most rows so far, are invalid."""
_PLAIN_SECONDS: Final = re.compile(r"([0-9]{1,12})(?:\.([0-9]{1,3}))?")
_DATE: Final = re.compile(r"-.*-|/.*/|^[0-9]+\.[0-9]{1,2}\.[0-9]|\b[12][0-9]{3},? [0-9]+:")
"""Includes forms that are not accepted, so that their error is about a time."""
HELD_ROWS_MAX: Final = 500_000
"""Rows that may wait in memory for a date that shows the order."""
_MISSING: Final = frozenset(("-", "na", "n/a", "#n/a", "nan", "null", "none", "\\n"))


@dataclass(slots=True)
class Table:
    """What the rows of one file share.

    Attributes:
        mark: The decimal mark that the file's numbers show, or "" if they do not show one.
        notes: For each warning, the first line it applies to and the number of lines.
        skips_invalid: Whether an invalid row is a warning, as in a trace, or an error.
        invalid: The errors of the first invalid rows.
        skipped: The number of jobs that were left out, by reason.
    """

    path: str
    columns: Mapping[str, int]
    separator: str = ","
    mark: str = ""
    date_order: DateOrder = field(default_factory=DateOrder)
    notes: dict[str, tuple[int, int]] = field(default_factory=dict)
    skips_invalid: bool = False
    invalid: list[InvalidRequest] = field(default_factory=list)
    skipped: Counter[str] = field(default_factory=Counter)
    valid_count: int = 0

    @property
    def invalid_count(self) -> int:
        return self.skipped[INVALID_ROW]

    def reject(self, error: InvalidRequest) -> None:
        """Skip an invalid row, or raise its error."""
        if not self.skips_invalid:
            raise error
        self.skipped[INVALID_ROW] += 1
        if len(self.invalid) < ODD_ROWS_MAX:
            self.invalid.append(error)
        if self.invalid_count > max(self.valid_count, INVALID_ROWS_MAX):
            raise self._too_many_invalid()

    def _too_many_invalid(self) -> InvalidRequest:
        first = self.invalid[0]
        count = self.invalid_count
        share = f" ({count} of {count + self.valid_count} rows are invalid)" if count > 1 else ""
        return InvalidRequest(first.field, first.problem + share, first.remedy)

    def parse_valid[Parsed](
        self, rows: Iterable[Row], parse: Callable[[Row], Parsed | None]
    ) -> Iterator[Parsed]:
        """Convert the rows lazily, skipping the invalid ones. Call `report` afterwards."""
        self.skips_invalid = True
        for row in rows:
            try:
                parsed = parse(row)
            except InvalidRequest as error:
                self.reject(error)
                continue
            if parsed is not None:
                self.valid_count += 1
                yield parsed

    def report(self, warn: Warn) -> None:
        """Report each kind of warning once. Raise InvalidRequest if the format was misunderstood."""
        count = self.invalid_count
        total = self.invalid_count + self.valid_count
        if count > min(self.valid_count, max(ODD_ROWS_MAX, total // 10)):
            raise self._too_many_invalid()
        for error in self.invalid:
            warn(f"{error.field}: skipped the row: {error.problem}")
        if count > len(self.invalid):
            warn(f"{self.path}: skipped {count - len(self.invalid)} more invalid rows")
        for message, (line, count) in self.notes.items():
            others = f" and {count - 1} more" if count > 1 else ""
            warn(f"{self.path}, line {line}{others}: {message}")


@dataclass(frozen=True, slots=True)
class Row:
    """One row, accessed by column name. A missing optional column reads as an empty cell."""

    table: Table
    line: int
    cells: Sequence[str]

    def location(self, column: str = "") -> str:
        """Describe the row or one of its cells, as the field of an error."""
        return f"{self.table.path}, line {self.line}" + (f", column {column}" if column else "")

    def error(self, column: str, problem: str, remedy: str) -> InvalidRequest:
        """Build the error for an invalid cell."""
        return InvalidRequest(self.location(column), problem, remedy)

    def note(self, message: str) -> None:
        """Record a warning about this row."""
        line, count = self.table.notes.get(message, (self.line, 0))
        self.table.notes[message] = line, count + 1

    def skip(self, reason: str, message: str) -> None:
        """Count this row's job as left out, and record a warning about it."""
        self.table.skipped[reason] += 1
        self.note(message)

    def text(self, column: str) -> str:
        """Return the cell as written."""
        index = self.table.columns.get(column)
        return "" if index is None else self.cells[index]

    def value(self, column: str) -> str:
        """Return the cell, or "" for a marker of missing data such as NULL."""
        cell = self.text(column)
        if cell.lower() in _MISSING:
            self.note(f"{cell} in column {column} was read as an empty cell")
            return ""
        return cell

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
        cell = self.value(column)
        if not cell and default is not None:
            return default
        if cell.isascii() and cell.isdigit() and len(cell) <= 19:
            value = int(cell)
        else:
            number = self._number(column, whole=True)
            value = math.ceil(number)
            if value != number or ("." in cell and is_ambiguous(cell) and number < 1000):
                self.note(
                    f"{column} has decimals, which were rounded up; check its unit and separators"
                )
        if not low <= value <= high:
            raise self.error(
                column, f"{show(cell)} is out of range", f"use a number from {low} to {high}"
            )
        return value

    def number(self, column: str) -> Fraction:
        """Parse a decimal number."""
        return self._number(column, whole=False)

    def amount(self, column: str, kind: str) -> int:
        """Parse a number of canonical units, or an amount with its own unit such as 8Gi."""
        cell = self.text(column)
        if cell.isdigit() or not split_unit(cell)[1]:
            return self.integer(column, low=0, high=AMOUNT_MAX)
        number, unit = split_unit(cell)
        text = self._disambiguate(column, number, whole=False) + unit
        return parse_amount(kind, text, field=self.location(column), allow_zero=True)

    def milliseconds(self, column: str) -> int | None:
        """Parse seconds or a duration into milliseconds, rounding up. Return None if empty."""
        cell = self.value(column)
        if not cell:
            return None
        plain = _PLAIN_SECONDS.fullmatch(cell)
        if plain and (self.table.mark == "." or not plain[2]):  # Avoids slow fraction arithmetic.
            return int(plain[1] + (plain[2] or "").ljust(3, "0"))
        if cell.count(":") == 1:
            remedy = "use HH:MM:SS or a number of seconds"
            raise self.error(column, f"{quote(cell)} could be HH:MM or MM:SS", remedy)
        if ":" in cell or cell[-1].isalpha():
            exact = exact_ms(cell, field=self.location(column))
        else:
            exact = self._number(column, whole=False) * 1000
        value = math.ceil(exact)
        if not 0 <= value <= MILLISECONDS_MAX:
            remedy = "use a non-negative number of seconds, e.g. 12 or 12.345"
            raise self.error(column, f"{show(cell)} s is out of range", remedy)
        return value

    def read_date[Result](self, column: str, read: Callable[[str], Result]) -> Result:
        """Apply a method of `DateOrder` to a cell, and give its error this row's line."""
        try:
            return read(self.text(column))
        except DateError as error:
            raise self.error(column, str(error), DATE_REMEDY) from None

    def timestamp_ms(self, column: str) -> int:
        """Parse an ISO 8601, Unix or spreadsheet time. The rows must pass through `with_date_order`."""
        cell = self.read_date(column, self.table.date_order.to_iso)
        if is_relative_time(cell):
            raise self.error(
                column,
                f"{quote(cell)} is not a valid time",
                "use ISO 8601, such as 2026-12-01T09:00:00",
            )
        return to_epoch_ms(cell, field=self.location(column))

    def time_ms(self, column: str) -> int:
        """Parse a timestamp, or seconds from any origin."""
        cell = self.text(column)
        if _DATE.search(cell) or is_local_date(cell):
            return self.timestamp_ms(column)
        offset_ms = self.milliseconds(column)
        if offset_ms is None:
            raise self.error(
                column, "has no value", "enter the seconds since the start of the trace"
            )
        return offset_ms

    def _number(self, column: str, *, whole: bool) -> Fraction:
        text = self._disambiguate(column, self.text(column), whole=whole)
        return parse_number(text, field=self.location(column))

    def _disambiguate(self, column: str, text: str, *, whole: bool) -> str:
        """Resolve a number such as 1,500 by the file's decimal mark."""
        if not is_ambiguous(text):
            return text
        if self.table.mark:
            return to_plain(text, self.table.mark)
        if self.table.separator == "," and (whole or "." in text):
            return to_plain(text, ".")
        remedy = f"write {text[:-4]}{text[-3:]} for thousands, or {text}0 for decimals"
        raise self.error(column, f"{text} is ambiguous", remedy)


def with_date_order(rows: Iterable[Row], columns: Sequence[str]) -> Iterator[Row]:
    """Hold rows back until their dates have one reading. Raises InvalidRequest if no order fits all."""
    held: list[Row] = []
    for row in rows:
        order = row.table.date_order
        counts = [len(row.read_date(column, order.narrow)) for column in columns]
        held.append(row)
        is_doubtful = len(held) > 1 or max(counts, default=0) > 1
        if not is_doubtful or len(order.possible) == 1 or len(held) > HELD_ROWS_MAX:
            yield from held
            held.clear()
    yield from held
