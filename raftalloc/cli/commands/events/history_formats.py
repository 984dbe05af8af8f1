"""Print the allocation history as a table or CSV, with one row for each size of an allocation.

CSV columns:
    `allocation_id`, `index`: The allocation, and the log index of its grant.
    `agent_id`, `agent_type`, `workflow_id`, `priority`, `principal`: The holder, its priority class, and the
        caller.
    `quota`: The quota that paid. If several did, they are separated by spaces, and `periods` in the JSON output
        has their shares.
    `node_id`, `gpu_cards`, `resources`, `amount.KIND`: The latest place, and the amounts in display units. New
        kinds add columns at the end.
    `granted`, `ended`: The start and end of the row's size, which can lie outside the requested period.
    `allocation_granted`, `allocation_ended`: The same for the whole allocation.
    `end_reason`: Why the allocation ended, or `RESIZED` for an earlier size.
    `waited_ms`, `preempted`: Set only in the allocation's first and last row, respectively.
    `billed_ms`, `unit_hours.KIND`: What the usage report counts in the requested period, between `from` and
        `to`.
    `size_known`: `false` if the usage leaves out time with unknown amounts.
    `complete_from`, `complete`: The time from which no row is missing, and whether the file has every row.
        `--limit` can cut it.
"""

import csv
import json
import sys
from typing import IO, TYPE_CHECKING, Final

from raftalloc.api.v1 import events_pb2
from raftalloc.cli import output
from raftalloc.cli.commands.events.history_sizes import Row, Size, sizes_of
from raftalloc.client.model.history import priority_of
from raftalloc.core.model.quantities import BASE_KINDS, format_quantity
from raftalloc.values.text import csv_cell

if TYPE_CHECKING:
    from collections.abc import Iterable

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
"""An `amount.KIND` and a `unit_hours.KIND` column for each of the cluster's kinds follow."""


class CsvExport:
    """Spools rows to a file, because their columns and completeness are known only at the end.

    An export that fails midway therefore prints nothing, instead of a part that looks whole.
    """

    def __init__(self, spool: IO[str]) -> None:
        self._spool = spool
        self._kinds: set[str] = set()
        self._knows_all_sizes = True

    def add(self, rows: Iterable[Row]) -> None:
        for row in rows:
            for size in sizes_of(row):
                self._knows_all_sizes &= size.is_known
                self._kinds.update(size.latest.resources)
                self._spool.write(json.dumps(_csv_cells(row, size)) + "\n")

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
        # The columns must not depend on the rows, or two exports would not line up.
        kinds = dict.fromkeys((*BASE_KINDS, *coverage.kinds, *sorted(self._kinds)))
        by_kind = (f"{figure}.{kind}" for kind in kinds for figure in ("amount", "unit_hours"))
        columns = [*CSV_COLUMNS, *by_kind]
        writer = csv.DictWriter(sys.stdout, columns, lineterminator="\n")
        writer.writeheader()
        self._spool.seek(0)
        writer.writerows(json.loads(line) | common_cells for line in self._spool)
        if not self._knows_all_sizes:
            output.print_wrapped("warning: usage is missing where size_known is false", error=True)
            output.print_line(_RESIZES_ADVICE, error=True)


def _csv_cells(row: Row, size: Size) -> dict[str, object]:
    period = size.latest
    held = period if period.known else row
    cells: dict[str, object] = {
        "allocation_id": row.allocation_id,
        "agent_id": csv_cell(row.agent_id),
        "agent_type": csv_cell(row.agent_type),
        "workflow_id": csv_cell(row.workflow_id),
        "node_id": csv_cell(held.node_id),
        "resources": output.format_amounts(held.resources, exact=True),
        "waited_ms": size.waited_ms,
        "granted": output.csv_time(size.start_ms),
        "ended": output.csv_time(size.end_ms),
        "end_reason": size.end_reason,
        "index": row.index,
        "preempted": str(size.was_preempted).lower(),
        "priority": priority_of(row),
        "principal": csv_cell(row.principal),
        "quota": csv_cell(" ".join(size.payers)),
        "gpu_cards": " ".join(sorted(period.devices, key=int)),
        "size_known": str(size.is_known).lower(),
        "billed_ms": sum(each.billed_ms for each in size.periods) if period.known else "",
        "allocation_granted": output.csv_time(row.granted_ms),
        "allocation_ended": output.csv_time(row.ended_ms),
    }
    for kind, amount in period.resources.items():
        cells[f"amount.{kind}"] = format_quantity(kind, amount)
    for kind, hours in size.unit_hours.items():
        cells[f"unit_hours.{kind}"] = f"{float(hours):.12f}".rstrip("0").rstrip(".")
    return cells


def print_table(response: events_pb2.HistoryResponse) -> None:
    sizes = [(row, size) for row in response.rows for size in sizes_of(row)]
    rows = (_table_cells(row, size) for row, size in sizes)
    output.print_table(output.table("", _TABLE_COLUMNS, rows, _OPTIONAL_COLUMNS))
    if not all(size.is_known for _, size in sizes):
        output.print_wrapped("? marks the latest size, where the size at the time is not recorded.")
        output.print_line(_RESIZES_ADVICE)
    start = output.format_brief_time(response.from_ms) if response.from_ms else "the beginning"
    end = output.format_brief_time(response.to_ms)
    output.print_wrapped(f"Period: {start} to {end}. {_describe_coverage(response)}")


def _table_cells(row: Row, size: Size) -> tuple[str, ...]:
    held = size.latest if size.latest.known else row
    end_reason = size.end_reason or "-"
    if row.preempted and size.end_reason == row.end_reason != "PREEMPTED":
        end_reason += " (preempted)"
    return (
        str(row.allocation_id),
        row.agent_id,
        row.workflow_id or "-",
        output.format_amounts(held.resources) + ("" if size.is_known else " ?"),
        held.node_id or "-",
        output.format_duration(size.waited_ms),
        output.format_brief_time(size.start_ms),
        output.format_duration(size.end_ms - size.start_ms) if size.end_ms else "live",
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
