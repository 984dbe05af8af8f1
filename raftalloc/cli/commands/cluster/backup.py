"""`raftalloc backup` and `raftalloc restore`."""

import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.api.v1 import admin_pb2
from raftalloc.cli import output
from raftalloc.cli.arguments import output_file
from raftalloc.cli.commands.cluster.live_backup import back_up_cluster
from raftalloc.cli.commands.cluster.status import fetch_statuses
from raftalloc.cli.connection import Connection, cluster_command, local_command
from raftalloc.cli.key_options import KeyOptions
from raftalloc.cli.progress import ProgressBar
from raftalloc.config import load_config
from raftalloc.errors import InvalidRequest
from raftalloc.security.keyring import NO_ENCRYPTION
from raftalloc.server.offline_backup import BackupResult, back_up_directory
from raftalloc.server.restore import RestoreResult, rehearse
from raftalloc.server.restore import restore as make
from raftalloc.storage.backup_pruning import BackupPruner

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.client.client import Client


@cluster_command
def backup(
    connection: Connection,
    file: Annotated[
        Path,
        typer.Argument(
            metavar="FILE", parser=output_file, help="Backup file to create; must not exist."
        ),
    ],
    keys: KeyOptions,
    unencrypted: Annotated[
        bool,
        typer.Option("--unencrypted", help="Do not encrypt the backup of an encrypted cluster."),
    ] = False,
    data_dir: Annotated[
        Path | None,
        typer.Option(
            "--data-dir",
            metavar="DIR",
            help="Back up this stopped replica's data directory instead of a running cluster.",
        ),
    ] = None,
    prune: Annotated[
        str,
        typer.Option(
            "--prune",
            metavar="PATTERN",
            help="If space is short, delete the oldest backups beside FILE whose names match, "
            "such as '*.backup'. Nothing is deleted until the backup has started, "
            "and the newest intact one always stays.",
        ),
    ] = "",
) -> None:
    """Back up the state, events and usage rollups of a cluster to a compressed file.

    The backup is encrypted with the first of the given keys, which need not be the
    cluster's own. An encrypted cluster requires keys or --unencrypted.
    With --data-dir, the keys must include the directory's own.
    """
    if "/" in prune:
        raise InvalidRequest("prune", "must not name a directory", "use a pattern like '*.backup'")
    keyring = NO_ENCRYPTION if unencrypted else keys.load()
    pruned: list[str] = []

    def report_deletion(path: Path) -> None:
        pruned.append(str(path))
        output.print_line(f"deleted {path} to make room", error=True)

    pruner = BackupPruner(file, prune, keyring, report_deletion)

    async def back_up(client: Client) -> BackupResult:
        if not (keyring.is_enabled or unencrypted):
            await _require_unencrypted_cluster(client)
        return await back_up_cluster(client, file, keyring, pruner.make_room)

    def write() -> BackupResult:
        if data_dir is None:
            return connection.call(back_up)
        source_keys = keys.load() if unencrypted else keyring
        return back_up_directory(data_dir, file, source_keys, keyring, pruner.make_room)

    made = pruner.write_with_room(write)
    _print_warnings(made.warnings)
    record: dict[str, output.JsonValue] = {
        "file": str(file),
        **dataclasses.asdict(made),
        "key_id": keyring.active_id,
        "pruned": pruned,
        "bytes": file.stat().st_size,
    }
    if connection.as_json:
        output.show_json(record)
    else:
        output.print_line(
            f"{file}: backup of cluster {record['cluster_id']} at index {record['index']}",
            note=f"{record['blocks']} entries with their events, {record['bytes']} bytes"
            + (f", encrypted with key {keyring.active_id}" if keyring.is_enabled else ""),
        )


async def _require_unencrypted_cluster(client: Client) -> None:
    """Ask every replica, because the leader may be the last to turn encryption on."""
    for status in (await fetch_statuses(client)).values():
        if isinstance(status, admin_pb2.StatusResponse) and status.encryption_key_id:
            problem = f"is required, because replica {status.replica_id} is encrypted"
            raise InvalidRequest("key_file", problem, "supply the keys, or use --unencrypted")


def _print_warnings(warnings: Sequence[str]) -> None:
    for warning in warnings:
        output.print_line(f"warning: {warning}", error=True)


@local_command
def restore(
    as_json: bool,
    file: Annotated[
        Path,
        typer.Argument(metavar="SOURCE", help="A backup, or a stopped replica's data directory."),
    ],
    keys: KeyOptions,
    config: Annotated[
        Path | None,
        typer.Option(
            "--config",
            "-c",
            metavar="FILE",
            help="The new cluster's cluster.toml. Optional with --verify.",
        ),
    ] = None,
    verify: Annotated[
        bool,
        typer.Option(
            "--verify",
            help="Only prove that the source restores, in a temporary directory. Safe beside a running cluster.",
        ),
    ] = False,
    unencrypted: Annotated[
        bool,
        typer.Option(
            "--unencrypted", help="Allow unencrypted directories from an encrypted source."
        ),
    ] = False,
) -> None:
    """Create a new cluster's data directories from a backup or a surviving replica.

    Stop the old cluster first. The source is not modified. All directories are
    created on this machine; move each one to the host that runs its replica. New
    IDs and fencing tokens are higher than any that the old cluster issued.
    An encrypted source is opened with the given keys or those of the
    configuration, and each directory is encrypted as the configuration says.
    Revocations made after the backup are applied again. They are read from the
    replicas' *.revocations files, in and beside storage.data_dir, and from the
    audit archive.
    """
    if verify:
        _show_rehearsal(
            file, rehearse(file, load_config(config) if config else None, keys.load()), as_json
        )
        return
    if config is None:
        raise InvalidRequest("config", "is required", "name the new cluster.toml, or use --verify")
    loaded = load_config(config)
    with ProgressBar() as progress:
        steps = 2  # Checking the source, and creating the directories.
        step = iter(range(steps))
        result = make(
            file,
            loaded,
            lambda stage: progress.show("restoring", next(step), steps, stage),
            keys.load(),
            may_decrypt=unencrypted,
        )
    _print_warnings(result.warnings)
    if as_json:
        output.show_json(dataclasses.asdict(result))
        return
    output.print_line(
        f"restored cluster {result.cluster_id}: {', '.join(result.directories)}",
        note=f"from cluster {result.from_cluster_id} at index {result.index}, content digest {result.content_digest}",
    )
    output.print_line(f"log indexes, IDs and fencing tokens continue after {result.restore_index}")
    for revocation in result.revocations:
        output.print_line(f"repeated: {revocation}")
    start, end = map(output.format_time, (result.lost_from_ms, result.lost_until_ms))
    known = output.format_time(result.archived_until_ms or result.lost_from_ms)
    which = "any other" if result.revocations else "any"
    output.print_line(
        f"any writes from {start} to {end} are lost",
        note=f"repeat {which} revocation of a role, token or certificate made after {known}",
    )


def _show_rehearsal(file: Path, result: RestoreResult, as_json: bool) -> None:
    _print_warnings(result.warnings)
    if as_json:
        output.show_json({"ok": True, **dataclasses.asdict(result)})
        return
    output.print_line(
        f"{file}: OK: restores cluster {result.cluster_id} as of "
        f"{output.format_time(result.lost_from_ms)} (index {result.index})",
        note=f"{result.blocks} entries with their events; nothing was changed",
    )
    for revocation in result.revocations:
        output.print_line(f"a restore would repeat: {revocation}")
