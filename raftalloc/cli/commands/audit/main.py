"""The `raftalloc audit` commands."""

from contextlib import aclosing
from dataclasses import asdict
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.api.audit_record import AuditRecord
from raftalloc.api.v1 import audit_pb2
from raftalloc.audit.archive import SET_ASIDE_PREFIX, find_gaps, merge_replicas, select_period
from raftalloc.audit.records import RecordFilter, block_records
from raftalloc.cli import output
from raftalloc.cli.arguments import output_file
from raftalloc.cli.commands.audit import formats
from raftalloc.cli.commands.audit.formats import RecordPrinter
from raftalloc.cli.commands.audit.options import Selection
from raftalloc.cli.commands.audit.verify import open_archive, verify
from raftalloc.cli.connection import Connection, cluster_command, read_command
from raftalloc.cli.key_options import KeyOptions
from raftalloc.cli.progress import ProgressBar
from raftalloc.client.handles.audit_export import write_export
from raftalloc.client.stubs.base import PAGE_SIZE
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.client.client import Client

app = typer.Typer(no_args_is_help=True, help="Read, export and verify the audit trail.")

TABLE_RECORDS: Final = 100


@app.command("log")
@read_command
def log(
    connection: Connection,
    selection: Selection,
    keys: KeyOptions,
    limit: Annotated[
        int | None,
        typer.Option(
            "--limit",
            "-n",
            min=0,
            show_default=False,
            metavar="N",
            help="Show only this many of the latest records; 0 for all. "
            f"Default: {TABLE_RECORDS} in a table without --since, otherwise all.",
        ),
    ] = None,
    as_csv: Annotated[bool, typer.Option("--csv", help="Print CSV on stdout.")] = False,
    archive: Annotated[
        Path | None,
        typer.Option(
            metavar="PATH", help="Read an archive directory or file instead of a running cluster."
        ),
    ] = None,
) -> None:
    """Show changes, rejections and denials with their principals, oldest first.

    With --json, prints one record per line. Notes on completeness go to stderr.
    """
    if as_csv and connection.as_json:
        raise InvalidRequest("as_csv", "cannot be combined with --json", "pass only one of them")
    form = formats.CSV if as_csv else formats.JSON_LINES if connection.as_json else formats.TABLE
    if limit is None:
        limit = TABLE_RECORDS if form == formats.TABLE and not selection.since else 0
    audit_filter = selection.to_message()
    printer = RecordPrinter(form)
    if archive is None:
        notes = connection.call(lambda client: _read_cluster(client, audit_filter, limit, printer))
    else:
        notes = _read_archive(archive, keys, audit_filter, limit, printer)
    if form == formats.TABLE and not printer.count:
        output.print_line("no matching records")
    for note in notes:
        output.print_line(note, error=True)


async def _read_cluster(
    client: Client, audit_filter: audit_pb2.AuditFilter, limit: int, printer: RecordPrinter
) -> list[str]:
    """Print the records, or the latest `limit` of them, and return notes for the reader."""
    request = audit_pb2.AuditReadRequest(
        filter=audit_filter, newest_first=bool(limit), page_size=min(limit and limit + 1, PAGE_SIZE)
    )
    latest: list[AuditRecord] = []
    first = None
    async with aclosing(client.audit.read_pages(request)) as pages:
        async for page in pages:
            # Reading forwards, later deletions do not affect the records that were already read.
            first = page if limit or first is None else first
            records = [AuditRecord.from_proto(message) for message in page.records]
            if not limit:
                printer.print(records)
            elif len(latest := latest + records) > limit:
                break
    assert first is not None, "there is always one page"
    start = output.format_time(first.complete_from_ms)
    since = start if first.complete_from_index else "the start of the log"
    return [
        *_print_latest(latest, limit, printer),
        *(f"warning: {warning}" for warning in first.warnings),
        f"the trail {'has a gap, and runs' if first.lost else 'is complete'} from {since} to index {first.head_index}",
    ]


def _read_archive(
    path: Path,
    keys: KeyOptions,
    audit_filter: audit_pb2.AuditFilter,
    limit: int,
    printer: RecordPrinter,
) -> list[str]:
    """Print like `_read_cluster`, from the files of all the replicas of one cluster."""
    archive, found = open_archive(path, keys, field="archive")
    if len({segment.owner.partition(".")[0] for segment in found}) > 1:
        raise InvalidRequest("archive", "holds the files of several clusters", "separate them")
    segments = merge_replicas(found)
    wanted = RecordFilter.from_message(audit_filter)
    relevant = select_period(segments, wanted.since_ms, wanted.until_ms)
    records = (
        record
        for block in archive.blocks(relevant, reverse=bool(limit))
        for record in block_records(block, wanted, reverse=bool(limit))
        if record is not None
    )
    notes = _print_latest(islice(records, limit + 1), limit, printer) if limit else []
    while not limit:
        printer.print(page := list(islice(records, PAGE_SIZE)))
        if not page:
            break
    notes += [
        f"warning: the entries from index {first} to {last} are missing"
        for first, last in find_gaps(segments)
    ]
    notes += [
        f"warning: {loss.describe()}; see {SET_ASIDE_PREFIX}INDEX/ for any records from it"
        for loss in archive.losses(segments)
        if loss.overlaps(wanted.since_ms, wanted.until_ms)
    ]
    start = f"index {segments[0].after + 1}" if segments[0].after else "the start of the log"
    end = f"{output.format_time(segments[-1].last_ms)} (index {segments[-1].last})"
    return [*notes, f"the archive runs from {start} to {end}; `audit verify` checks its signatures"]


def _print_latest(
    newest_first: Iterable[AuditRecord], limit: int, printer: RecordPrinter
) -> list[str]:
    records = list(newest_first)
    printer.print(records[:limit][::-1])
    if len(records) <= limit:
        return []
    return [f"showing only the latest {output.pluralize(limit, 'record')}; use --limit 0 for all"]


@app.command("export")
@read_command
def export(
    connection: Connection,
    file: Annotated[
        Path,
        typer.Argument(metavar="FILE", parser=output_file, help="File to create; must not exist."),
    ],
    selection: Selection,
) -> None:
    """Write the audit trail to a file, with a hash chain and signed checkpoints.

    The file is JSON lines. Check it with `raftalloc audit verify`.
    """
    audit_filter = selection.to_message()
    with ProgressBar() as progress:

        def show(records: int) -> None:
            if progress.stopped:
                raise KeyboardInterrupt
            progress.show("records", records, None)

        result = connection.call(
            lambda client: write_export(client.audit, file, audit_filter, show)
        )
    if connection.as_json:
        output.show_json({**asdict(result), "path": str(file)})
        return
    for warning in result.warnings:
        output.print_line(f"warning: {warning}", error=True)
    signed = "signed" if result.signed else "not signed"
    output.print_line(f"{file}: {output.pluralize(result.records, 'record')}", note=signed)


app.command("verify")(cluster_command(verify))
