"""`raftalloc events history`: the allocations that overlap a period."""

from __future__ import annotations

import csv
import sys
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.api.v1 import events_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.connection import Connection, report_command
from raftalloc.cli.default_agent import resolve_agent
from raftalloc.cli.rollup_wait import query_rollups
from raftalloc.core.model.cluster.restores import describe_loss
from raftalloc.errors import InvalidRequest
from raftalloc.values.text import csv_cell

if TYPE_CHECKING:
    from raftalloc.cli.progress import ProgressBar
    from raftalloc.client.client import Client

ROWS_DEFAULT: Final = 100
_PAGE_ROWS: Final = 1_000
_TABLE_COLUMNS: Final = (
    "ID#", "AGENT", "WORKFLOW", "RESOURCES", "NODE", "WAITED#", "GRANTED", "HELD#", "END REASON",
)  # fmt: skip
_OPTIONAL_COLUMNS: Final = ("WAITED", "NODE", "WORKFLOW")
CSV_COLUMNS: Final = (
    "allocation_id", "agent_id", "agent_type", "workflow_id", "node_id", "resources", "waited_ms",
    "granted", "ended", "end_reason", "index", "from", "to", "complete_from", "preempted",
)  # fmt: skip


@report_command
def history(
    connection: Connection,
    agent: Annotated[str, typer.Option("--agent", "-a", help="Filter by agent ID.")] = "",
    workflow: Annotated[str, typer.Option("--workflow", "-w", help="Filter by workflow ID.")] = "",
    since: Annotated[
        str,
        typer.Option(
            metavar="TIME",
            help="Start of the period, such as 24h or 2026-12-01T09:00:00Z. Default: all history.",
        ),
    ] = "",
    until: Annotated[
        str, typer.Option(metavar="TIME", help="End of the period, in the same form. Default: now.")
    ] = "",
    limit: Annotated[
        int, typer.Option(min=0, help="Maximum number of rows; 0 for all.")
    ] = ROWS_DEFAULT,
    as_csv: Annotated[bool, typer.Option("--csv", help="Print CSV on stdout.")] = False,
) -> None:
    """List the allocations that were live at any time in a period, newest first."""
    if as_csv and connection.as_json:
        raise InvalidRequest("csv", "cannot be combined with --json", "pass only one of them")
    agent = resolve_agent(connection, agent)

    async def read(
        client: Client, now_ms: int, progress: ProgressBar
    ) -> events_pb2.HistoryResponse:
        request = events_pb2.HistoryRequest(
            agent_id=agent, workflow_id=workflow, page_size=min(limit, _PAGE_ROWS)
        )
        if since:
            request.from_ms = arguments.parse_past_time(since, field="since", now_ms=now_ms)
        if until not in ("", "now"):
            request.to_ms = arguments.parse_past_time(until, field="until", now_ms=now_ms)
            if request.to_ms < request.from_ms:
                raise InvalidRequest("until", "is before --since", "swap the two times")
        return await _read_pages(client, request, limit, connection.timeout, progress)

    response = query_rollups(connection, read)
    if response.complete_from_ms > response.from_ms:
        start = output.format_brief_time(response.complete_from_ms)
        output.print_line(
            f"warning: allocations that ended before {start} may be missing", error=True
        )
    for lost in response.lost:
        output.print_line(f"warning: {describe_loss(lost.from_ms, lost.until_ms)}", error=True)
    if as_csv:
        _write_csv(response)
    else:
        connection.show(response, lambda: _print_table(response))
    if response.next_page_before and not connection.as_json:
        output.print_line("", note=f"showing the newest {limit}; --limit 0 lists all", error=as_csv)


async def _read_pages(
    client: Client,
    request: events_pb2.HistoryRequest,
    limit: int,
    timeout: float,
    progress: ProgressBar,
) -> events_pb2.HistoryResponse:
    response = events_pb2.HistoryResponse(from_ms=request.from_ms)
    async for page in client.events.history_pages(request, timeout=timeout):
        response.to_ms = response.to_ms or page.to_ms
        response.complete_from_ms = max(response.complete_from_ms, page.complete_from_ms)
        response.lost.extend(each for each in page.lost if each not in response.lost)
        response.rows.extend(page.rows)
        rows = response.rows
        if limit and len(rows) >= limit:
            if len(rows) > limit or page.next_page_before:
                del rows[limit:]
                response.next_page_before = rows[-1].index
            break
        if page.next_page_before:
            newest = rows[0].index
            progress.show("log entries read", newest - rows[-1].index, newest, f"{len(rows)} rows")
    return response


def _print_table(response: events_pb2.HistoryResponse) -> None:
    rows = (
        (
            str(row.allocation_id),
            row.agent_id,
            row.workflow_id or "-",
            output.format_amounts(row.resources),
            row.node_id or "-",
            output.format_duration(row.waited_ms),
            output.format_brief_time(row.granted_ms),
            output.format_duration(row.ended_ms - row.granted_ms) if row.ended_ms else "live",
            f"{row.end_reason} (preempted)"
            if row.preempted and row.end_reason != "PREEMPTED"
            else row.end_reason or "-",
        )
        for row in response.rows
    )
    output.print_table(output.table("", _TABLE_COLUMNS, rows, _OPTIONAL_COLUMNS))
    if response.to_ms:  # An older replica does not state the period.
        start = output.format_brief_time(response.from_ms) if response.from_ms else "the beginning"
        coverage = "Complete."
        if response.complete_from_ms > response.from_ms:
            coverage = f"Complete from {output.format_brief_time(response.complete_from_ms)}."
        output.print_wrapped(
            f"Period: {start} to {output.format_brief_time(response.to_ms)}. {coverage}"
        )


def _write_csv(response: events_pb2.HistoryResponse) -> None:
    period = [*map(output.csv_time, (response.from_ms, response.to_ms, response.complete_from_ms))]
    writer = csv.writer(sys.stdout, lineterminator="\n")
    writer.writerow(CSV_COLUMNS)
    for row in response.rows:
        names = row.agent_id, row.agent_type, row.workflow_id, row.node_id
        writer.writerow(
            (
                row.allocation_id,
                *map(csv_cell, names),
                output.format_amounts(row.resources, exact=True),
                row.waited_ms,
                output.csv_time(row.granted_ms),
                output.csv_time(row.ended_ms),
                row.end_reason,
                row.index,
                *period,
                str(row.preempted or row.end_reason == "PREEMPTED").lower(),
            )
        )
