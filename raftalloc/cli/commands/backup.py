"""`raftalloc backup` and `raftalloc restore`."""

from __future__ import annotations

import dataclasses
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.api.v1 import admin_pb2, events_pb2
from raftalloc.cli import output
from raftalloc.cli.connection import Connection, cluster_command, local_command, open_client
from raftalloc.cli.progress import ProgressBar
from raftalloc.config import load_config
from raftalloc.errors import Unavailable
from raftalloc.server.restore import restore as make
from raftalloc.storage.backups import FORMAT, BackupHeader, BackupWriter
from raftalloc.system import SystemClock

if TYPE_CHECKING:
    from raftalloc.client.client import Client

PAGE_BLOCKS = 1000


@cluster_command
def backup(
    connection: Connection,
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="Backup file to create; must not exist.")
    ],
) -> None:
    """Back up the state and events of a running cluster to a file."""

    async def call(client: Client) -> admin_pb2.StatusResponse:
        return await client.admin.status()

    async def back_up_leader(_client: Client) -> dict[str, output.JsonValue]:
        async with open_client((leader,), connection.timeout) as client:
            return await _write_backup(client, file)

    leader = connection.call(call).leader_address
    if not leader:
        raise Unavailable("the cluster has no leader; try again")
    record = {**connection.call(back_up_leader), "bytes": file.stat().st_size}
    if connection.as_json:
        output.show_json(record)
    else:
        output.print_line(
            f"{file}: backup of cluster {record['cluster_id']} at index {record['index']}",
            note=f"{record['blocks']} entries with their events, {record['bytes']} bytes",
        )


async def _write_backup(client: Client, file: Path) -> dict[str, output.JsonValue]:
    status = await client.admin.status()
    at_index = status.digest_index
    blocks = 0
    with ProgressBar() as progress, BackupWriter(file) as writer:
        index = await _write_state(client, writer, status, at_index)
        position = 0
        while position <= index:
            request = events_pb2.ReadBlocksRequest(from_index=position, page_size=PAGE_BLOCKS)
            page = await client.events.read_blocks(request)
            page_blocks = [
                (block.index, block.block) for block in page.blocks if block.index <= index
            ]
            writer.write_blocks(page_blocks)
            blocks += len(page_blocks)
            position = page.next_index
            progress.show("events", min(position, index), index, "")
    return {
        "file": str(file),
        "cluster_id": status.cluster_id,
        "index": index,
        "blocks": blocks,
    }


async def _write_state(
    client: Client, writer: BackupWriter, status: admin_pb2.StatusResponse, at_index: int
) -> int:
    """Write the backup header and state snapshot, and return the snapshot's log index."""
    part = await client.admin.read_state(admin_pb2.ReadStateRequest(at_index=at_index))
    index, total = part.index, part.total_bytes
    head = BackupHeader(
        format=FORMAT,
        cluster_id=status.cluster_id,
        index=index,
        chain=part.chain_digest,
        state_bytes=total,
        made_ms=SystemClock().wall_ms(),
        version=version("raftalloc"),
    )
    writer.write_header(head)
    written = 0
    while True:
        writer.write_state(part.part)
        written += len(part.part)
        if written >= total:
            return index
        request = admin_pb2.ReadStateRequest(at_index=index, offset=written)
        part = await client.admin.read_state(request)


@local_command
def restore(
    as_json: bool,
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="File written by `raftalloc backup`.")
    ],
    config: Annotated[
        Path, typer.Option("--config", "-c", metavar="FILE", help="The new cluster's cluster.toml.")
    ],
) -> None:
    """Create a new cluster's data directories from a backup.

    The target cluster must be stopped and have no data directories. All
    directories are created on this machine; move each one to the host that runs
    its replica.
    """
    loaded = load_config(config)
    with ProgressBar() as progress:
        steps = len(loaded.replicas) + 1
        step = iter(range(steps))
        result = make(
            file,
            loaded,
            lambda stage: progress.show("restoring", next(step), steps, stage),
        )
    if as_json:
        output.show_json(dataclasses.asdict(result))
        return
    output.print_line(
        f"restored cluster {result.cluster_id}: {', '.join(result.directories)}",
        note=f"from cluster {result.from_cluster_id} at index {result.index}, content digest {result.content_digest}",
    )
