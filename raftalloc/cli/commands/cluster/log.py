"""`raftalloc log`: offline access to a stopped replica's Raft log. Only `skip` writes."""

import asyncio
import dataclasses
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.cli import output
from raftalloc.cli.connection import local_command
from raftalloc.cli.key_options import KeyOptions
from raftalloc.core.model.cluster.recovery import PAUSE_PREFIX
from raftalloc.errors import DataDirectoryError, InvalidRequest
from raftalloc.raft.offline import check_unused, find_log_directory, inspect_log, skip_entry
from raftalloc.runtime.system import SystemClock, SystemDisk, SystemRng
from raftalloc.security.keyring import MissingKey
from raftalloc.storage.directory import read_stopped_index
from raftalloc.storage.salvage import check_event_store

if TYPE_CHECKING:
    from raftalloc.raft.offline import LogSummary, RecordView

app = typer.Typer(no_args_is_help=True, help="Inspect or repair the Raft log of a stopped replica.")

Directory = Annotated[
    Path,
    typer.Argument(metavar="DIR", help="The replica's data directory, or its raft subdirectory."),
]


@dataclasses.dataclass(slots=True)
class _RecordFilter:
    """Filter for `count` entries (0 for all) from index `start`. With neither, every record matches."""

    start: int
    count: int
    has_matched: bool = False

    def matches(self, record: RecordView) -> bool:
        """Return whether to show a record. Both a truncated entry and its replacement match."""
        if not self.start and not self.count:
            return True
        if record.kind == "truncate":
            return self.has_matched and self._is_below_end(record.a + 1)
        if record.kind not in ("entry", "skip"):
            return False
        self.start = self.start or record.a
        in_range = record.a >= self.start and self._is_below_end(record.a)
        self.has_matched = self.has_matched or in_range
        return in_range

    def _is_below_end(self, index: int) -> bool:
        return not self.count or index < self.start + self.count


@app.command("verify")
@local_command
def verify(as_json: bool, directory: Directory, keys: KeyOptions) -> None:
    """Verify every checksum in the log, and authenticate an encrypted log.

    Given a data directory, also checks its events and snapshots. Exits with 1 on
    any damage.
    """
    path = find_log_directory(str(directory))
    check_unused(path)
    keyring = keys.load()
    try:
        summary = inspect_log(path, keyring=keyring)
        asyncio.run(check_event_store(str(directory), keyring))
    except MissingKey:
        raise  # The log may be intact.
    except DataDirectoryError as error:
        if as_json:
            output.show_json({"ok": False, "problem": str(error)})
        else:
            output.print_line(str(error), error=True)
        raise typer.Exit(int(output.Exit.FAILURE)) from error
    if as_json:
        output.show_json({"ok": True, **dataclasses.asdict(summary)})
    else:
        _print_overview(summary)


@app.command("dump")
@local_command
def dump(
    as_json: bool,
    directory: Directory,
    keys: KeyOptions,
    start: Annotated[
        int, typer.Option("--from", metavar="INDEX", min=0, help="Log index to start at.")
    ] = 0,
    limit: Annotated[
        int, typer.Option("--limit", "-n", min=0, help="Maximum number of entries; 0 for all.")
    ] = 0,
) -> None:
    """Print the log records in write order.

    With --from or --limit, shows only entries and their truncate and skip
    records. With --json, prints one record per line, with the payload in hex.
    """
    record_filter = _RecordFilter(start, limit)

    def show(record: RecordView) -> None:
        if not record_filter.matches(record):
            return
        if as_json:
            output.show_json(_record_to_json(record), line=True)
        else:
            output.print_line(_format_record(record), note=f"batch {record.batch}")

    summary = inspect_log(find_log_directory(str(directory)), show, keyring=keys.load())
    if start and not record_filter.has_matched:
        problem = f"no entries at or after index {start}"
        if start < summary.first_index <= summary.last_index:
            problem = f"index {start} is before the first entry"
        output.print_line(
            f"{problem}: the log holds {summary.first_index}..{summary.last_index}", error=True
        )
        raise typer.Exit(int(output.Exit.FAILURE))


@app.command("skip")
@local_command
def skip(
    as_json: bool,
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="The replica's data directory.")],
    index: Annotated[
        int, typer.Argument(metavar="INDEX", min=1, help="Log index of the entry to skip.")
    ],
    reason: Annotated[
        str,
        typer.Option("--reason", metavar="TEXT", help="Reason for skipping, recorded in the log."),
    ],
    keys: KeyOptions,
    force: Annotated[
        bool,
        typer.Option("--force", help="Skip the entry even if this replica did not stop at it."),
    ] = False,
    pause: Annotated[
        bool,
        typer.Option("--pause", help="Also enter recovery mode, pausing timers and admission."),
    ] = False,
) -> None:
    """Skip a log entry that crashes every replica.

    Use this only if no replica has applied the entry. Stop all replicas, then run
    it with the same INDEX on a majority; the rest learn of the skip from their
    peers. The entry's commands are discarded.
    """
    path = find_log_directory(str(directory))
    check_unused(path)
    stopped = read_stopped_index(SystemDisk(), str(Path(path).parent))
    if stopped != index and not force:
        detail = f"it stopped at {stopped}" if stopped else "no failed entry is recorded"
        raise InvalidRequest(
            "INDEX",
            f"this replica did not stop at {index}: {detail}",
            "use --force to skip it anyway",
        )
    entry = skip_entry(
        path,
        index,
        at_ms=SystemClock().wall_ms(),
        reason=PAUSE_PREFIX + reason if pause and reason.strip() else reason,
        token=SystemRng().token,
        keyring=keys.load(),
    )
    record: dict[str, output.JsonValue] = {
        "index": index,
        "reason": reason,
        "skipped": _summarize_entry(entry),
    }
    if as_json:
        output.show_json(record)
    else:
        output.print_line(
            f"entry {index} will be skipped: {_summarize_entry(entry)}",
            note="repeat on a majority of the replicas, then start them",
        )


def _print_overview(summary: LogSummary) -> None:
    vote = "no vote" if summary.vote is None else f"vote for {summary.vote}"
    entries = f"entries {summary.first_index}..{summary.last_index}"
    if summary.last_index < summary.first_index:
        entries = f"no entries, the next is {summary.first_index}"
    batches = f"{summary.batches} batch" + ("" if summary.batches == 1 else "es")
    segments = output.pluralize(summary.segments, "segment")
    encryption = f", authenticated with key {summary.key_id}" if summary.key_id else ""
    output.print_line(
        f"replica {summary.replica_id} of {summary.cluster_id}: {entries}, "
        f"term {summary.term}, {vote}, committed at least up to {summary.commit_index}",
        note=f"{batches} in {segments}, all checksums valid{encryption}",
    )
    if summary.unfinished_bytes:
        output.print_line(
            f"incomplete write of up to {summary.unfinished_bytes} bytes at the end; the next start truncates it"
        )


def _format_record(record: RecordView) -> str:
    if record.kind == "entry":
        return f"entry {record.a} term {record.b}: {_summarize_entry(record)}"
    if record.kind == "vote":
        vote = record.payload[1:].decode() if record.payload else "none"
        return f"term {record.a}, vote for {vote}"
    if record.kind == "truncate":
        return f"entries above {record.a} truncated: conflict with the leader's log"
    if record.kind == "skip":
        return (
            f"entry {record.a} skipped at {output.format_time(record.b)}: {record.payload.decode()}"
        )
    if record.kind == "base":
        return f"entries below {record.a} are in a snapshot (previous term: {record.b})"
    return f"{record.kind} {record.a}"


def _summarize_entry(record: RecordView) -> str:
    if record.entry is None:
        return "Raft internal"
    counts = _count_commands(record.entry)
    names = (
        " ".join(f"{name}*{count}" for name, count in counts.items()) if counts else "not decodable"
    )
    return f"{names} ({len(record.entry)} bytes)"


def _count_commands(entry: bytes) -> dict[str, int] | None:
    """Count an entry's commands by name. Return None if this version cannot decode it."""
    # Deferred: the core is slow to import, and `verify` does not need it.
    from raftalloc.core.codec.entries import decode_entry

    try:
        decoded = decode_entry(entry)
    except ValueError:
        return None
    return dict(Counter(type(envelope.command).__name__ for envelope in decoded.envelopes))


def _record_to_json(record: RecordView) -> dict[str, output.JsonValue]:
    counts = None if record.entry is None else _count_commands(record.entry)
    return {
        "segment": record.segment,
        "offset": record.offset,
        "batch": record.batch,
        "kind": record.kind,
        "a": record.a,
        "b": record.b,
        "asked": counts,
        "payload": record.payload.hex(),
    }
