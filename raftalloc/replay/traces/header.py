"""Find a table's header row, separator and columns."""

import csv
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from raftalloc.errors import InvalidRequest
from raftalloc.replay.traces.text_file import Warn
from raftalloc.values.keywords import suggest
from raftalloc.values.text import quote

HEADER_LINES_MAX: Final = 50
COLUMNS_MAX: Final = 2000
SEPARATORS: Final = ",;\t| "
_JOB_ID: Final = re.compile(r"[0-9][\w.+]*")
_PUNCTUATION: Final = re.compile(r"[\W_]+")


@dataclass(frozen=True, slots=True)
class Schema:
    """The columns of a file format. The first required column identifies a row.

    Attributes:
        numeric: Columns that show which decimal mark the file uses. A total row sums the first.
        remedy: How to get the required columns. By default, errors list the columns.
        separator: A separator that suggests this format if no column is recognized.
        quoted: Whether quotes delimit cells in a pipe-separated file whose header has none.
        repair: Given the header's cells and a row's, rejoins a cell that contained the separator.
    """

    required: tuple[str, ...]
    optional: tuple[str, ...]
    numeric: tuple[str, ...]
    remedy: str = ""
    separator: str = ""
    quoted: bool = True
    repair: Callable[[list[str], list[str]], list[str]] = lambda _, cells: cells

    @property
    def columns(self) -> tuple[str, ...]:
        """The required and optional columns."""
        return self.required + self.optional

    def split(self, lines: Iterable[str], separator: str) -> Iterator[list[str]]:
        """Split lines into cells without surrounding whitespace."""
        for cells in csv.reader(
            map(str.strip, lines) if separator == " " else lines,
            delimiter=separator,
            skipinitialspace=True,
            quoting=csv.QUOTE_MINIMAL if self.quoted or separator != "|" else csv.QUOTE_NONE,
        ):
            yield [cell.strip() for cell in cells]


@dataclass(frozen=True, slots=True)
class Header:
    """A header row. `columns` has the position of each column of the schema that is present."""

    schema: Schema
    line: int
    separator: str
    cells: list[str]
    columns: dict[str, int]

    @property
    def missing(self) -> list[str]:
        """The required columns that are absent."""
        return [name for name in self.schema.required if name not in self.columns]

    @property
    def resemblance(self) -> tuple[int, int]:
        """A sort key. A required column ranks 2, a data row in the format's separator 1, and anything else 0."""
        if len(self.missing) < len(self.schema.required):
            return 2, len(self.columns)
        starts_with_id = len(self.cells) > 1 and _JOB_ID.fullmatch(self.cells[0])
        is_data_row = starts_with_id and self.separator == self.schema.separator
        return int(bool(is_data_row)), len(self.columns)


def find_header(path: str, lines: Sequence[str], schemas: Sequence[Schema], warn: Warn) -> Header:
    """Return the first complete header, or raise InvalidRequest about the closest match."""
    candidates = []
    for header in _candidates(lines, schemas):
        if not header.missing:
            _check_other_columns(path, header, warn)
            for number, line in enumerate(lines[: header.line - 1], 1):
                if sum(cell.strip()[:1].isdigit() for cell in line.split(header.separator)) > 1:
                    warn(f"{path}, line {number}: skipped, because it is above the header")
            return header
        candidates.append(header)
    empty = Header(schemas[0], 1, ",", [], {})
    closest = max(candidates, key=lambda each: each.resemblance, default=empty)
    found = repr(closest.separator.join(closest.cells)[:200]) if closest.cells else "nothing"
    raise InvalidRequest(
        f"{path}, line {closest.line}",
        f"the header has no column {', '.join(closest.missing)}; found {found}",
        closest.schema.remedy or f"the columns are {', '.join(closest.schema.columns)}",
    )


def _candidates(lines: Sequence[str], schemas: Sequence[Schema]) -> Iterator[Header]:
    # A comment may list the columns too, so try comments last.
    for number, line in sorted(enumerate(lines, 1), key=lambda each: each[1].startswith("#")):
        if not line.strip() or len(line) > csv.field_size_limit():
            continue
        for known in schemas:
            schema = replace(known, quoted=True) if '"' in line else known
            for separator in SEPARATORS:
                cells = next(schema.split([line], separator))
                if len(cells) > COLUMNS_MAX:
                    continue
                folded = [_fold(cell) for cell in cells]
                columns = {
                    name: cells.index(name) if name in cells else folded.index(_fold(name))
                    for name in schema.columns
                    if _fold(name) in folded
                }
                yield Header(schema, number, separator, cells, columns)


def _check_other_columns(path: str, header: Header, warn: Warn) -> None:
    absent = [name for name in header.schema.optional if name not in header.columns]
    used = [header.cells[index] for index in header.columns.values()]
    ignored = []
    for cell in filter(None, header.cells):
        if cell not in used:
            hint = suggest(cell, absent).strip()
            ignored.append(f"{quote(cell)} ({hint})" if hint else quote(cell))
        elif header.cells.count(cell) > 1:
            raise InvalidRequest(
                f"{path}, line {header.line}", f"duplicate column {cell}", "remove one of them"
            )
    if ignored:
        warn(f"{path}: ignored columns: {', '.join(ignored)}")


def _fold(name: str) -> str:
    """Make "Duration (s)" equal to "duration_s"."""
    return _PUNCTUATION.sub("", name).casefold()
