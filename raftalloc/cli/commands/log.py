"""`raftalloc log`: offline access to a stopped replica's Raft log. Only `skip` writes."""

from __future__ import annotations

import dataclasses
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.cli import output
from raftalloc.cli.connection import guarded
from raftalloc.errors import DataDirectoryError, InvalidRequest
from raftalloc.raft.offline import check_unused, log_directory, overview, skip_entry
from raftalloc.storage.directory import stopped_at
from raftalloc.system import SystemClock, SystemDisk, SystemRng

if TYPE_CHECKING:
    from raftalloc.raft.offline import Overview, Shown

app = typer.Typer(no_args_is_help=True, help="Inspect or repair the Raft log of a stopped replica.")

Directory = Annotated[
    Path,
    typer.Argument(metavar="DIR", help="The replica's data directory, or its raft subdirectory."),
]


@dataclasses.dataclass(slots=True)
class _Wanted:
    """Filter for `count` entries (0 for all) from index `start`. With neither, every record matches."""

    start: int
    count: int
    is_found: bool = False

    def takes(self, record: Shown) -> bool:
        """Return whether to show a record. Both a truncated entry and its replacement match."""
        if not self.start and not self.count:
            return True
        if record.kind == "truncate":
            return self.is_found and self._is_below_end(record.a + 1)
        if record.kind not in ("entry", "skip"):
            return False
        self.start = self.start or record.a
        is_wanted = record.a >= self.start and self._is_below_end(record.a)
        self.is_found = self.is_found or is_wanted
        return is_wanted

    def _is_below_end(self, index: int) -> bool:
        return not self.count or index < self.start + self.count


@app.command("verify")
@guarded
def verify(as_json: bool, directory: Directory) -> None:
    """Verify every checksum in the log.

    Exits with 1 if the log is corrupt.
    """
    path = log_directory(str(directory))
    check_unused(path)
    try:
        found = overview(path)
    except DataDirectoryError as error:
        if as_json:
            output.show_json({"ok": False, "problem": str(error)})
        else:
            output.say(str(error), error=True)
        raise typer.Exit(int(output.Exit.NO)) from error
    if as_json:
        output.show_json({"ok": True, **dataclasses.asdict(found)})
    else:
        _say(found)


@app.command("dump")
@guarded
def dump(
    as_json: bool,
    directory: Directory,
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
    wanted = _Wanted(start, limit)

    def show(record: Shown) -> None:
        if not wanted.takes(record):
            return
        if as_json:
            output.show_json(_json_of(record), line=True)
        else:
            output.say(_line_of(record), note=f"batch {record.batch}")

    found = overview(log_directory(str(directory)), show)
    if start and not wanted.is_found:
        output.say(
            f"no entries at or after index {start}: the log holds {found.first_index}..{found.last_index}",
            error=True,
        )
        raise typer.Exit(int(output.Exit.NO))


@app.command("skip")
@guarded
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
    force: Annotated[
        bool,
        typer.Option("--force", help="Skip the entry even if this replica did not stop at it."),
    ] = False,
) -> None:
    """Skip a log entry that crashes every replica.

    Use this only if no replica has applied the entry. Stop all replicas, then run
    it with the same INDEX on a majority; the rest learn of the skip from their
    peers. The entry's commands are discarded.
    """
    path = log_directory(str(directory))
    check_unused(path)
    stopped = stopped_at(SystemDisk(), str(Path(path).parent))
    if stopped != index and not force:
        said = f"it stopped at {stopped}" if stopped else "no failed entry is recorded"
        raise InvalidRequest(
            "INDEX",
            f"this replica did not stop at {index}: {said}",
            "use --force to skip it anyway",
        )
    entry = skip_entry(
        path, index, at_ms=SystemClock().wall_ms(), reason=reason, token=SystemRng().token
    )
    record: dict[str, output.Plain] = {
        "index": index,
        "reason": reason,
        "skipped": _summary_of(entry),
    }
    if as_json:
        output.show_json(record)
    else:
        output.say(
            f"entry {index} will be skipped: {_summary_of(entry)}",
            note="repeat on a majority of the replicas, then start them",
        )


def _say(found: Overview) -> None:
    vote = "no vote" if found.vote is None else f"vote for {found.vote}"
    entries = f"entries {found.first_index}..{found.last_index}"
    if found.last_index < found.first_index:
        entries = f"no entries, the next is {found.first_index}"
    batches = f"{found.batches} batch" + ("" if found.batches == 1 else "es")
    segments = output.counted(found.segments, "segment")
    output.say(
        f"replica {found.replica_id} of {found.cluster_id}: {entries}, "
        f"term {found.term}, {vote}, committed at least up to {found.commit_index}",
        note=f"{batches} in {segments}, all checksums valid",
    )
    if found.unfinished_bytes:
        output.say(
            f"incomplete write of up to {found.unfinished_bytes} bytes at the end; the next start truncates it"
        )


def _line_of(record: Shown) -> str:
    if record.kind == "entry":
        return f"entry {record.a} term {record.b}: {_summary_of(record)}"
    if record.kind == "vote":
        vote = record.payload[1:].decode() if record.payload else "none"
        return f"term {record.a}, vote for {vote}"
    if record.kind == "truncate":
        return f"entries above {record.a} truncated: conflict with the leader's log"
    if record.kind == "skip":
        return f"entry {record.a} skipped at {output.moment(record.b)}: {record.payload.decode()}"
    if record.kind == "base":
        return f"entries below {record.a} are in a snapshot (previous term: {record.b})"
    return f"{record.kind} {record.a}"


def _summary_of(record: Shown) -> str:
    if record.entry is None:
        return "Raft internal"
    asked = _asked_of(record.entry)
    names = (
        " ".join(f"{name}*{count}" for name, count in asked.items()) if asked else "not decodable"
    )
    return f"{names} ({len(record.entry)} bytes)"


def _asked_of(entry: bytes) -> dict[str, int] | None:
    """Count an entry's commands by name. Return None if this version cannot decode it."""
    # Deferred: the core is slow to import, and `verify` does not need it.
    from raftalloc.core.codec.entries import decode_entry

    try:
        decoded = decode_entry(entry)
    except ValueError:
        return None
    return dict(Counter(type(asked.command).__name__ for asked in decoded.asked))


def _json_of(record: Shown) -> dict[str, output.Plain]:
    asked = None if record.entry is None else _asked_of(record.entry)
    return {
        "segment": record.segment,
        "offset": record.offset,
        "batch": record.batch,
        "kind": record.kind,
        "a": record.a,
        "b": record.b,
        "asked": asked,
        "payload": record.payload.hex(),
    }
