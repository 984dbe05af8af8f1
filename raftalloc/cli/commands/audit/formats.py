"""Print audit records as they arrive: as a table, JSON lines or CSV."""

import csv
import sys
from typing import TYPE_CHECKING, Final

from raftalloc.api.audit_record import CSV_COLUMNS
from raftalloc.cli import output
from raftalloc.values.text import escape_invisible

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.api.audit_record import AuditRecord

TABLE: Final = "table"
JSON_LINES: Final = "json"
CSV: Final = "csv"
_HEADINGS: Final = ("TIME", "RECORD", "PRINCIPAL", "ACTION", "OBJECT", "OUTCOME", "CHANGE")
_WIDTH_MAX: Final = 40
"""A longer cell shifts the rest of its row instead of widening the column."""


class RecordPrinter:
    """Prints pages of records in one format.

    In a pipe, the first page sets a table's column widths. A terminal gets a table for each page.
    """

    def __init__(self, form: str) -> None:
        self.count = 0
        self._form = form
        self._widths: list[int] = []
        self._csv = csv.writer(sys.stdout, lineterminator="\n")
        self._has_header = False

    def print(self, records: Sequence[AuditRecord]) -> None:
        """Print the next records."""
        self.count += len(records)
        if self._form == JSON_LINES:
            sys.stdout.writelines(f"{record.to_json()}\n" for record in records)
        elif self._form == CSV:
            if not self._has_header:
                self._has_header = True
                self._csv.writerow(CSV_COLUMNS)
            self._csv.writerows(record.to_csv_row() for record in records)
        elif records and sys.stdout.isatty():
            output.print_table(output.table("", _HEADINGS, map(_cells, records)))
        elif records:
            self._print_rows([_cells(record) for record in records])
        sys.stdout.flush()

    def _print_rows(self, rows: list[Sequence[str]]) -> None:
        if not self._widths:
            rows = [_HEADINGS, *rows]
            columns = zip(*rows, strict=True)
            self._widths = [min(max(map(len, column)), _WIDTH_MAX) for column in columns]
        for row in rows:
            sys.stdout.write("  ".join(map(str.ljust, row, self._widths)).rstrip() + "\n")


def _cells(record: AuditRecord) -> Sequence[str]:
    # One command can cause events of several types, such as a release and the grants that it allows.
    is_call = record.event in ("CallRecorded", "Refused")
    cells = (
        output.format_time(record.at_ms),
        f"{record.log_index}.{record.sequence}",
        record.principal,
        record.action or "-",
        record.name if is_call else f"{record.kind} {record.name}".rstrip(),
        record.outcome,
        record.summary if is_call else f"{record.event} {record.summary}",
    )
    return [escape_invisible(cell) or "-" for cell in cells]
