"""`raftalloc audit verify`: check an export or an archive."""

from dataclasses import asdict
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.api.v1 import audit_pb2
from raftalloc.audit import catalog
from raftalloc.audit.archive import SUFFIX, Archive, Segment
from raftalloc.audit.chain import BrokenTrail
from raftalloc.audit.checkpoints import Trust
from raftalloc.audit.verification import Verified, verify_export
from raftalloc.cli import output
from raftalloc.cli.connection import Connection
from raftalloc.cli.key_options import KeyOptions
from raftalloc.core.model.cluster.restores import describe_loss
from raftalloc.errors import InvalidRequest
from raftalloc.security.authority import AUDIT_CAS
from raftalloc.security.certificates import parse_certificates
from raftalloc.security.files import FILE_BYTES_MAX

if TYPE_CHECKING:
    from raftalloc.client.client import Client


def verify(
    connection: Connection,
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="An export, or an archive directory or file.")
    ],
    keys: KeyOptions,
    ca: Annotated[
        Path | None,
        typer.Option(
            "--ca",
            metavar="FILE",
            help="The cluster's CA certificates. Default: the client's CA. "
            f"For data from before a CA rotation, use {AUDIT_CAS}.",
        ),
    ] = None,
    allow_unsigned: Annotated[
        bool,
        typer.Option(
            "--allow-unsigned",
            help="Accept data from a cluster without TLS. This detects only accidental damage.",
        ),
    ] = False,
    live: Annotated[
        bool,
        typer.Option("--live", help="Also check that the running cluster still has this history."),
    ] = False,
) -> None:
    """Check an export or an archive offline, against the cluster's CA.

    Names the first altered, missing or reordered record, or a cut tail, and exits with 1.
    """
    trust = Trust(_read_ca(ca, connection), allow_unsigned)
    is_archive = file.is_dir() or file.suffix == SUFFIX
    try:
        results = _verify_archive(file, keys, trust) if is_archive else [_verify_file(file, trust)]
        for result in results if live else ():
            connection.call(lambda client, result=result: _compare(client, result))  # type: ignore[misc]  # The default binds the loop variable.
    except BrokenTrail as error:
        _show_fault(file, error, as_json=connection.as_json)
        raise typer.Exit(int(output.Exit.FAILURE)) from error
    if connection.as_json:
        output.show_json({"ok": True, "live": live, "verified": [asdict(each) for each in results]})
        return
    for result in results:
        _show_result(file, result, is_archive=is_archive, live=live)


def open_archive(path: Path, keys: KeyOptions, *, field: str) -> tuple[Archive, list[Segment]]:
    """Return the archive at a directory or file, and its files. Raises InvalidRequest."""
    archive, segments = Archive.at(path, keys.load())
    if not segments:
        remedy = "name the directory in storage.archive_dir, or one of its files, not renamed"
        raise InvalidRequest(field, f"there are no archive files at {path}", remedy)
    return archive, segments


def _read_ca(path: Path | None, connection: Connection) -> bytes:
    if path is None:
        files = connection.tls()
        if files is None:
            return b""
        path = Path(files.ca)
    with path.open("rb") as file:
        pem = file.read(FILE_BYTES_MAX)
    parse_certificates(pem, str(path))
    return pem


def _verify_file(path: Path, trust: Trust) -> Verified:
    with path.open("rb") as file:
        return verify_export(file, trust)


def _verify_archive(path: Path, keys: KeyOptions, trust: Trust) -> list[Verified]:
    archive, segments = open_archive(path, keys, field="file")
    by_owner = groupby(segments, lambda segment: segment.owner)
    return [archive.verify(list(owned), trust) for _, owned in by_owner]


async def _compare(client: Client, result: Verified) -> None:
    """The chain at one index covers every entry before it."""
    index = result.log_index
    if not index or not result.log_chain:
        raise InvalidRequest("live", "the file covers no log entry", "export a longer period")
    digest = await client.audit.get_digest(audit_pb2.AuditDigestRequest(index=index))
    if digest.cluster_id != result.cluster_id:
        problem = f"the file is from cluster {result.cluster_id}, not {digest.cluster_id}"
        raise InvalidRequest("live", problem, "set --endpoint")
    if digest.HasField("lost"):
        raise BrokenTrail(
            "restored",
            f"the file is intact, but {describe_loss(digest.lost.from_ms, digest.lost.until_ms)}, "
            f"including index {index}; keep the file as the record of that period",
            index=index,
        )
    if digest.chain_digest != result.log_chain:
        raise BrokenTrail(
            "rewritten",
            f"the file is intact, but the cluster's history up to index {index} has been rewritten",
            index=index,
        )


def _show_fault(file: Path, error: BrokenTrail, *, as_json: bool) -> None:
    if not as_json:
        output.print_line(f"{file}: FAILED: {error}")
        return
    output.show_json(
        {
            "ok": False,
            "problem": error.problem,
            "message": str(error),
            "line": error.line or None,
            "index": error.index or None,
            "sequence": error.sequence if error.sequence >= 0 else None,
        }
    )


def _show_result(file: Path, result: Verified, *, is_archive: bool, live: bool) -> None:
    count = (
        f"{result.count} log entries" if is_archive else output.pluralize(result.count, "record")
    )
    signed = f"signed by replica {', '.join(result.signers)} at {result.signed_at}"
    start = result.complete_from or "the start of the log"
    lines = [
        f"{file}: OK: {count} of cluster {result.cluster_id}, up to index {result.log_index}",
        signed if result.is_signed else "NOT SIGNED: a deliberate edit would go unnoticed",
        f"{'covers the time' if result.lost else 'complete'} from {start}",
        *(f"INCOMPLETE: {each}" for each in result.lost),
    ]
    conditions = dict(result.conditions)
    if conditions.get("kinds") == sorted(catalog.DEFAULT_KINDS):
        del conditions["kinds"]
    if stated := [f"{key}={value}" for key, value in conditions.items() if value]:
        lines.append(f"limited to {' '.join(stated)}")
    if live:
        lines.append("the running cluster has the same history")
    output.print_line("\n  ".join(lines))
