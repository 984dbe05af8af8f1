"""Stream the data rows of a delimited file, skipping what spreadsheets and people add."""

import csv
import re
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice
from typing import Final

from raftalloc.errors import InvalidRequest
from raftalloc.replay.traces.header import HEADER_LINES_MAX, Header, Schema, find_header
from raftalloc.replay.traces.rows import Row, Table
from raftalloc.replay.traces.text_file import Warn
from raftalloc.values.numbers import decimal_mark

_SAMPLE_LINES: Final = 1000
"""Lines that are searched for the decimal mark."""
_RECORD_LINES_MAX: Final = 1000
_TOTAL: Final = re.compile(
    r"(?<!\S)((grand |sub-?)?total[se]?|totaal|sum|suma|somme|summe|gesamt\w*|average|итого|合計|合计)"
    r" ?:?( \(.*\))?(?!\S)",
    re.IGNORECASE,
)


def read_table(
    path: str, lines: Iterator[str], schemas: Sequence[Schema], warn: Warn
) -> tuple[Schema, Table, Iterator[Row]]:
    """Detect the schema and dialect, and return the rows lazily. Call `Table.report` after them."""
    sample = list(islice(lines, _SAMPLE_LINES))
    header = find_header(path, sample[:HEADER_LINES_MAX], schemas, warn)
    del sample[: header.line]
    table = Table(path, header.columns, header.separator, _find_decimal_mark(header, sample))
    spans = _column_spans(header, sample)
    rest = chain(sample, lines)
    rows = _slice_rows(table, header, rest, spans) if spans else _split_rows(table, header, rest)
    data = (row for row in rows if _is_data(row, header))
    return header.schema, table, _check_last(_without_totals(data, header.schema), header.schema)


def _find_decimal_mark(header: Header, sample: Sequence[str]) -> str:
    numeric = [index for name, index in header.columns.items() if name in header.schema.numeric]
    marks = set[str]()
    with suppress(csv.Error):  # Reported with its line when the rows are read.
        for cells in header.schema.split(sample, header.separator):
            if len(cells) == len(header.cells):
                marks.update(decimal_mark(cells[index]) for index in numeric)
    marks.discard("")
    return marks.pop() if len(marks) == 1 else ""


def _split_rows(table: Table, header: Header, lines: Iterable[str]) -> Iterator[Row]:
    """Split lines into rows. After a stray quote, continue from the line that follows it."""
    rest = iter(lines)
    line = header.line
    returned: deque[str] = deque()
    record: list[str] = []

    def feed() -> Iterator[str]:
        while len(record) < _RECORD_LINES_MAX and (
            text := returned.popleft() if returned else next(rest, "")
        ):
            record.append(text)
            yield text
        if record:  # The csv module would return the rest of the file as one cell.
            raise csv.Error("a quote is never closed")

    while True:
        try:
            for cells in header.schema.split(feed(), header.separator):
                if record[1:] and len(cells) != len(header.cells) and any(cells[1:]):
                    raise csv.Error("a quote is never closed")
                line += len(record)
                record.clear()
                yield Row(table, line, header.schema.repair(header.cells, cells))
            return
        except csv.Error as error:
            line += 1
            problem = f"is not valid CSV ({error})"
            table.reject(InvalidRequest(f"{table.path}, line {line}", problem, "check the quotes"))
            returned.extendleft(reversed(record[1:]))
            record.clear()


def _column_spans(header: Header, sample: Sequence[str]) -> list[tuple[int, int]]:
    """Return the positions of aligned columns, if a rule below the header shows them."""
    if header.separator != " " or not sample or sample[0].strip("- \n"):
        return []
    spans = [match.span() for match in re.finditer("-+", sample[0])]
    return spans if len(spans) == len(header.cells) else []


def _slice_rows(
    table: Table, header: Header, lines: Iterable[str], spans: list[tuple[int, int]]
) -> Iterator[Row]:
    """Cut aligned lines by position, so that cells may be blank or contain spaces."""
    for line, text in enumerate(lines, header.line + 1):
        cells = [text[start:end].strip() for start, end in spans]
        is_aligned = " ".join(cells).split() == text.split()
        yield Row(table, line, cells if is_aligned else text.split())


def _is_data(row: Row, header: Header) -> bool:
    """Return False for blank rows, rules, repeated headers and notes. Reject malformed rows."""
    cells = row.cells
    width = len(header.cells)
    if cells == header.cells or not "".join(cells).strip("-=+:\x1a"):
        return False
    is_comment = cells[0].startswith("#")
    if len(cells) - cells.count("") == 1 < width or (is_comment and len(cells) != width):
        row.note("skipped a comment, note or incomplete row")
        return False
    if len(cells) != width:
        remedy = (
            f"use one cell per header column, and quote cells that contain {header.separator!r}"
        )
        problem = f"expected {width} cells, got {len(cells)}"
        row.table.reject(InvalidRequest(row.location(), problem, header.schema.remedy or remedy))
        return False
    if is_comment:
        row.note("starts with # but was read as data; delete the row to leave it out")
    if "" in header.cells and any(
        cell and not name for name, cell in zip(header.cells, cells, strict=True)
    ):
        row.note("ignored a value in a column without a name")
    return True


def _without_totals(rows: Iterable[Row], schema: Schema) -> Iterator[Row]:
    """Skip rows labelled like "Total". A name like "sum" may be a job's, so it must also add up."""
    total = subtotal = 0
    for row in rows:
        label = row.text(schema.required[0]) or next(filter(None, row.cells))
        amount = _whole_number(row, schema.numeric[0])
        if _TOTAL.search(label):
            adds_up = amount > 0 and amount in (total, subtotal)
            if adds_up or (_TOTAL.fullmatch(label) and not label.islower()):
                row.note("skipped a total row; rename it if it is data")
                subtotal = 0
                continue
            row.note("is named like a total but was read as data")
        total = total + amount
        subtotal = subtotal + amount
        yield row


def _check_last(rows: Iterable[Row], schema: Schema) -> Iterator[Row]:
    """Warn if the last row adds up the others. A total's label can be any text in any language."""
    columns = schema.numeric[:2]
    sums = [0] * len(columns)
    count = 0
    last = None
    for last in rows:
        count += 1
        for index, column in enumerate(columns):
            sums[index] += _whole_number(last, column)
        yield last
    if last and count > 2 and all(sums) and sums == [2 * _whole_number(last, c) for c in columns]:
        last.note("is the sum of the rows above but was read as data; delete it if it is a total")


def _whole_number(row: Row, column: str) -> int:
    digits = row.text(column)
    return int(digits) if digits.isdecimal() and len(digits) < 20 else 0
