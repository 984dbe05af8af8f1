"""`raftalloc events history`: the allocations that overlap a period."""

from functools import partial
from tempfile import SpooledTemporaryFile
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.api.v1 import events_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.commands.events.history_formats import CsvExport, print_table
from raftalloc.cli.commands.events.history_sizes import Row
from raftalloc.cli.commands.events.retention import suggest_audit_log
from raftalloc.cli.connection import Connection, report_command
from raftalloc.cli.default_agent import resolve_agent
from raftalloc.cli.rollup_wait import query_rollups
from raftalloc.core.model.cluster.restores import describe_loss
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable

    from raftalloc.cli.progress import ProgressBar
    from raftalloc.client.client import Client

ROWS_DEFAULT: Final = 100
_PAGE_ROWS: Final = 1_000
_SPOOL_MEMORY_BYTES: Final = 4 << 20


def _explicit_limit(context: typer.Context, value: int) -> int | None:
    """Return None unless `--limit` was given, so that a CSV export is complete."""
    source = context.get_parameter_source("limit")
    return None if source is None or source.name == "DEFAULT" else value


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
        int | None,
        typer.Option(
            min=0,
            callback=_explicit_limit,
            help="Maximum number of allocations; 0 for all. --csv lists all unless you pass this.",
        ),
    ] = ROWS_DEFAULT,
    as_csv: Annotated[bool, typer.Option("--csv", help="Print CSV on stdout.")] = False,
) -> None:
    """List the allocations that were live at any time in a period, newest first.

    An allocation that was resized has a row for each size.
    """
    if as_csv and connection.as_json:
        raise InvalidRequest("csv", "cannot be combined with --json", "pass only one of them")
    agent = resolve_agent(connection, agent)
    if limit is None:
        limit = 0 if as_csv else ROWS_DEFAULT

    async def read(
        add_rows: Callable[[Iterable[Row]], None],
        client: Client,
        now_ms: int,
        progress: ProgressBar,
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
        pages = client.events.history_pages(request, timeout=connection.timeout)
        coverage = await _read_pages(pages, limit, add_rows, progress)
        coverage.from_ms = request.from_ms
        return coverage

    if as_csv:
        with SpooledTemporaryFile(_SPOOL_MEMORY_BYTES, "w+", encoding="ascii") as spool:
            export = CsvExport(spool)
            response = query_rollups(connection, partial(read, export.add))
            export.print(response)
    else:
        rows: list[Row] = []
        response = query_rollups(connection, partial(read, rows.extend))
        response.rows.extend(rows)
        connection.show(response, lambda: print_table(response))
    _warn_of_gaps(response)
    if response.next_page_before and not connection.as_json:
        output.print_line("", note=f"showing the newest {limit}; --limit 0 lists all", error=as_csv)


async def _read_pages(
    pages: AsyncIterator[events_pb2.HistoryResponse],
    limit: int,
    add_rows: Callable[[Iterable[Row]], None],
    progress: ProgressBar,
) -> events_pb2.HistoryResponse:
    """Pass on up to `limit` rows, or all if it is 0. Return a response that says what they cover."""
    coverage = events_pb2.HistoryResponse()
    count = newest_index = 0
    async for page in pages:
        coverage.to_ms = coverage.to_ms or page.to_ms
        coverage.complete_from_ms = max(coverage.complete_from_ms, page.complete_from_ms)
        coverage.kinds[:] = page.kinds
        coverage.lost.extend(each for each in page.lost if each not in coverage.lost)
        rows = page.rows[: limit - count] if limit else page.rows
        add_rows(rows)
        count += len(rows)
        if limit and count == limit:
            if len(rows) < len(page.rows) or page.next_page_before:
                coverage.next_page_before = rows[-1].index
            break
        if rows and page.next_page_before:
            newest_index = newest_index or rows[0].index
            entries_read = newest_index - rows[-1].index
            progress.show("log entries read", entries_read, newest_index, f"{count} rows")
    return coverage


def _warn_of_gaps(response: events_pb2.HistoryResponse) -> None:
    if response.complete_from_ms > response.from_ms:
        start = output.format_brief_time(response.complete_from_ms)
        output.print_wrapped(
            f"warning: allocations that ended before {start} may be missing", error=True
        )
        suggest_audit_log(response.complete_from_ms)
    for lost in response.lost:
        output.print_line(f"warning: {describe_loss(lost.from_ms, lost.until_ms)}", error=True)
