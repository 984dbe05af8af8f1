"""Print the allocation history as a table or CSV, with one row for each period of an allocation."""

from __future__ import annotations

import csv
import json
import sys
from typing import IO, TYPE_CHECKING, Final

from raftalloc.api.v1 import events_pb2
from raftalloc.cli import output
from raftalloc.client.model.history import billed_unit_hours, periods_of, priority_of
from raftalloc.core.model.quantities import format_quantity
from raftalloc.values.text import csv_cell

if TYPE_CHECKING:
    from collections.abc import Iterable

Row = events_pb2.HistoryResponse.Row
Period = events_pb2.HistoryResponse.Period

_TABLE_COLUMNS: Final = (
    "ID#", "AGENT", "WORKFLOW", "RESOURCES", "NODE", "WAITED#", "GRANTED", "HELD#", "END REASON",
)  # fmt: skip
_OPTIONAL_COLUMNS: Final = ("WAITED", "NODE", "WORKFLOW")
_RESIZES_ADVICE: Final = "`raftalloc audit log --name ID` lists any resizes."
CSV_COLUMNS: Final = (
    "allocation_id", "agent_id", "agent_type", "workflow_id", "node_id", "resources", "waited_ms",
    "granted", "ended", "end_reason", "index", "from", "to", "complete_from", "preempted",
    "complete", "priority", "principal", "quota", "gpu_cards", "size_known", "billed_ms",
    "allocation_granted", "allocation_ended",
)  # fmt: skip
"""An `amount.KIND` and a `unit_hours.KIND` column for each kind follow."""


class CsvExport:
    """Spools rows to a file, because their columns and completeness are known only at the end.

    An export that fails midway therefore prints nothing, instead of a part that looks whole.
    """

    def __init__(self, spool: IO[str]) -> None:
        self._spool = spool
        self._columns: set[str] = set()
        self._knows_all_sizes = True

    def add(self, rows: Iterable[Row]) -> None:
        for row in rows:
            for period in reversed(periods_of(row)):
                cells = _csv_cells(row, period)
                self._knows_all_sizes &= period.known
                self._columns.update(cells)
                self._spool.write(json.dumps(cells) + "\n")

    def print(self, coverage: events_pb2.HistoryResponse) -> None:
        complete_from_ms = coverage.complete_from_ms
        if coverage.next_page_before:  # The rows that were cut can belong to any part of the range.
            complete_from_ms = max(complete_from_ms, coverage.to_ms)
        has_all_rows = complete_from_ms <= coverage.from_ms and not coverage.next_page_before
        common_cells = {
            "from": output.csv_time(coverage.from_ms),
            "to": output.csv_time(coverage.to_ms),
            "complete_from": output.csv_time(complete_from_ms),
            "complete": str(has_all_rows and self._knows_all_sizes).lower(),
        }
        columns = [*CSV_COLUMNS, *sorted(self._columns.difference(CSV_COLUMNS))]
        writer = csv.DictWriter(sys.stdout, columns, lineterminator="\n")
        writer.writeheader()
        self._spool.seek(0)
        writer.writerows(json.loads(line) | common_cells for line in self._spool)
        if not self._knows_all_sizes:
            output.print_wrapped(
                "warning: the amounts are missing where size_known is false", error=True
            )
            output.print_line(_RESIZES_ADVICE, error=True)


def _csv_cells(row: Row, period: Period) -> dict[str, object]:
    held = period if period.known else row
    cells: dict[str, object] = {
        "allocation_id": row.allocation_id,
        "agent_id": csv_cell(row.agent_id),
        "agent_type": csv_cell(row.agent_type),
        "workflow_id": csv_cell(row.workflow_id),
        "node_id": csv_cell(held.node_id),
        "resources": output.format_amounts(held.resources, exact=True),
        "waited_ms": _waited_ms(row, period),
        "granted": output.csv_time(period.start_ms),
        "ended": output.csv_time(period.end_ms),
        "end_reason": period.end_reason,
        "index": row.index,
        "preempted": str(_was_preempted(row, period)).lower(),
        "priority": priority_of(row),
        "principal": csv_cell(row.principal),
        "quota": csv_cell(period.quota),
        "gpu_cards": " ".join(sorted(period.devices, key=int)),
        "size_known": str(period.known).lower(),
        "billed_ms": period.billed_ms if period.known else "",
        "allocation_granted": output.csv_time(row.granted_ms),
        "allocation_ended": output.csv_time(row.ended_ms),
    }
    for kind, amount in period.resources.items():
        cells[f"amount.{kind}"] = format_quantity(kind, amount)
    for kind, hours in billed_unit_hours(period).items():
        cells[f"unit_hours.{kind}"] = f"{float(hours):.12f}".rstrip("0").rstrip(".")
    return cells


def print_table(response: events_pb2.HistoryResponse) -> None:
    periods = [(row, period) for row in response.rows for period in reversed(periods_of(row))]
    rows = (_table_cells(row, period) for row, period in periods)
    output.print_table(output.table("", _TABLE_COLUMNS, rows, _OPTIONAL_COLUMNS))
    if not all(period.known for _, period in periods):
        output.print_wrapped("? marks the latest size, where the size at the time is not recorded.")
        output.print_line(_RESIZES_ADVICE)
    if response.to_ms:  # An older replica does not state the period.
        start = output.format_brief_time(response.from_ms) if response.from_ms else "the beginning"
        end = output.format_brief_time(response.to_ms)
        output.print_wrapped(f"Period: {start} to {end}. {_describe_coverage(response)}")


def _table_cells(row: Row, period: Period) -> tuple[str, ...]:
    held = period if period.known else row
    end_reason = period.end_reason or "-"
    if row.preempted and period.end_reason == row.end_reason != "PREEMPTED":
        end_reason += " (preempted)"
    return (
        str(row.allocation_id),
        row.agent_id,
        row.workflow_id or "-",
        output.format_amounts(held.resources) + ("" if period.known else " ?"),
        held.node_id or "-",
        output.format_duration(_waited_ms(row, period)),
        output.format_brief_time(period.start_ms),
        output.format_duration(period.end_ms - period.start_ms) if period.end_ms else "live",
        end_reason,
    )


def _describe_coverage(response: events_pb2.HistoryResponse) -> str:
    if response.next_page_before:
        return "Incomplete."
    if response.complete_from_ms <= response.from_ms:
        return "Complete."
    start = output.format_brief_time(response.complete_from_ms)
    if response.complete_from_ms >= response.to_ms:
        return f"Incomplete: the history begins at {start}."
    return f"Complete from {start}."


def _waited_ms(row: Row, period: Period) -> int:
    """Count the wait once, in the first of the allocation's listed periods."""
    return row.waited_ms if period == periods_of(row)[0] else 0


def _was_preempted(row: Row, period: Period) -> bool:
    """Count a preemption once, in the last of the allocation's listed periods."""
    return (row.preempted or row.end_reason == "PREEMPTED") and period == periods_of(row)[-1]
