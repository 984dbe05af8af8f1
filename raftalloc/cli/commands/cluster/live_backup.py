"""Back up a running cluster from a healthy replica, or else from the intact parts of a damaged one.

A backup uses paged API reads, so that each page can be retried.
"""

import asyncio
from contextlib import suppress
from importlib.metadata import version
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import admin_pb2, events_pb2, rollups_pb2
from raftalloc.cli.commands.cluster.status import fetch_statuses
from raftalloc.cli.progress import ProgressBar
from raftalloc.errors import Compacted, InvalidRequest, OutcomeUnknown, ReplicaFailed, Unavailable
from raftalloc.runtime.system import SystemClock
from raftalloc.server.offline_backup import BackupResult
from raftalloc.storage.backups import FORMAT, BackupHeader, BackupWriter
from raftalloc.storage.salvage import PAGE_BLOCKS, describe_salvage, find_intact_start

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from raftalloc.client.client import Client
    from raftalloc.security.keyring import Keyring

RECORD_SECONDS: Final = 10.0
"""A backup must not depend on a quorum, so it waits no longer for its log entries."""
CATCH_UP_POLLS: Final = 100
POLL_SECONDS: Final = 0.1
PRUNED_ATTEMPTS_MAX: Final = 3
"""While a backup is reading, retention can delete the oldest events, and a peer's rollups can replace these."""
_FAILURES: Final = (ReplicaFailed, Unavailable, OutcomeUnknown)


async def back_up_cluster(
    client: Client, file: Path, keyring: Keyring, on_start: Callable[[], None] = lambda: None
) -> BackupResult:
    """Write a backup that has every write acknowledged before the call.

    `on_start` is called when a replica has begun to send the backup, before anything is written.
    """
    with suppress(*_FAILURES):
        await client.admin.record_backup(admin_pb2.RecordBackupRequest(), timeout=RECORD_SECONDS)
    status = await client.admin.status()
    if not (leader := status.leader_address) and status.role != "leader":
        raise Unavailable("the cluster has no leader; try again")
    status = await client.admin.status(endpoint=leader)
    backup = _Backup(client, file, keyring, status.digest_index, on_start)
    index, blocks = await backup.write_from_any(leader, status)
    try:
        request = admin_pb2.RecordBackupRequest(backup_index=index)
        await client.admin.record_backup(request, timeout=RECORD_SECONDS)
    except _FAILURES as error:
        backup.warnings.append(f"the backup is complete, but its time was not recorded: {error}")
    return BackupResult(status.cluster_id, index, blocks, tuple(backup.warnings))


class _Backup:
    """The attempts to write one file. Each returns the last index and the number of blocks."""

    def __init__(
        self,
        client: Client,
        file: Path,
        keyring: Keyring,
        min_index: int,
        on_start: Callable[[], None],
    ) -> None:
        self._client = client
        self._file = file
        self._keyring = keyring
        self._min_index = min_index
        self._on_start = on_start
        self.warnings: list[str] = []

    async def write_from_any(
        self, leader: str, status: admin_pb2.StatusResponse
    ) -> tuple[int, int]:
        if made := await self._try(leader, status):
            return made
        followers = {
            endpoint: each
            for endpoint, each in (await fetch_statuses(self._client)).items()
            if isinstance(each, admin_pb2.StatusResponse)
            and each.replica_id != status.replica_id == each.leader_id
            and not (each.removed or each.without_seat or each.divergence)
        }
        for endpoint in sorted(followers, key=lambda each: followers[each].lowest_index):
            if made := await self._try(endpoint, followers[endpoint]):
                self.warnings.append(f"the backup is from replica {followers[endpoint].replica_id}")
                return made
        return await self._salvage(leader)

    async def _try(self, endpoint: str, status: admin_pb2.StatusResponse) -> tuple[int, int] | None:
        if not (problem := status.store_problems.get("events", "") or status.catching_up):
            try:
                return await self._write(endpoint)
            except _FAILURES as error:
                problem = str(error)
        self.warnings.append(f"replica {status.replica_id} cannot supply a full backup: {problem}")
        return None

    async def _salvage(self, endpoint: str) -> tuple[int, int]:
        async def read(index: int, limit: int) -> list[tuple[int, bytes]]:
            request = events_pb2.ReadBlocksRequest(from_index=index, page_size=limit)
            page = await self._client.events.read_blocks(request, endpoint=endpoint)
            return [(block.index, block.block) for block in page.blocks]

        start = await find_intact_start(read, self._min_index)
        self.warnings += describe_salvage(start)
        try:
            return await self._write(endpoint, start)
        except ReplicaFailed as error:
            self.warnings.append(f"the backup has no usage rollups: {error}")
        try:
            return await self._write(endpoint, start, with_rollups=False)
        except ReplicaFailed as error:
            raise ReplicaFailed(f"{error}; stop a replica, and use `backup --data-dir`") from error

    async def _write(
        self, endpoint: str, position: int = 0, *, with_rollups: bool = True
    ) -> tuple[int, int]:
        for _ in range(PRUNED_ATTEMPTS_MAX - 1):
            try:
                return await self._write_once(endpoint, position, with_rollups=with_rollups)
            except Compacted:
                continue
            except InvalidRequest as error:
                if error.field != "export_id":
                    raise
        return await self._write_once(endpoint, position, with_rollups=with_rollups)

    async def _write_once(
        self, endpoint: str, position: int, *, with_rollups: bool
    ) -> tuple[int, int]:
        client = self._client
        rollups = rollups_pb2.ExportRollupsResponse()
        blocks = 0
        if with_rollups:  # First, because the rollups must not be ahead of the state.
            begin = rollups_pb2.ExportRollupsRequest()
            rollups = await client.usage.export_rollups(begin, endpoint=endpoint)
        status = await self._wait_until_current(endpoint)
        state_request = admin_pb2.ReadStateRequest(at_index=status.digest_index)
        first_part = await client.admin.read_state(state_request, endpoint=endpoint)
        self._on_start()
        with ProgressBar() as progress, BackupWriter(self._file, self._keyring) as writer:
            index = await _write_state(client, endpoint, writer, status.cluster_id, first_part)
            await _write_rollups(client, endpoint, writer, rollups)
            if not position:  # A salvaged backup lacks the blocks that follow the base.
                await _write_base(client, endpoint, writer, index)
            while position <= index:
                request = events_pb2.ReadBlocksRequest(from_index=position, page_size=PAGE_BLOCKS)
                page = await client.events.read_blocks(request, endpoint=endpoint)
                kept = [(each.index, each.block) for each in page.blocks if each.index <= index]
                writer.write_blocks(kept)
                blocks = blocks + len(kept)
                position = page.next_index
                progress.show("events", min(position, index), index, "")
        return index, blocks

    async def _wait_until_current(self, endpoint: str) -> admin_pb2.StatusResponse:
        for _ in range(CATCH_UP_POLLS):
            status = await self._client.admin.status(endpoint=endpoint)
            if status.digest_index >= self._min_index:
                return status
            await asyncio.sleep(POLL_SECONDS)
        raise Unavailable("it is behind the leader")


async def _write_rollups(
    client: Client, endpoint: str, writer: BackupWriter, response: rollups_pb2.ExportRollupsResponse
) -> None:
    request = rollups_pb2.ExportRollupsRequest(export_id=response.export_id)
    while response.part:
        writer.write_rollups(response.part)
        request.offset += len(response.part)
        response = await client.usage.export_rollups(request, endpoint=endpoint)


async def _write_base(client: Client, endpoint: str, writer: BackupWriter, last_index: int) -> None:
    """Write the oldest past state, unless the blocks start from the empty state."""
    index = (await client.admin.status(endpoint=endpoint)).history_from_index
    if not 0 < index < last_index:
        return
    request = admin_pb2.ReadStateRequest(at_index=index)
    while True:
        part = await client.admin.read_state(request, endpoint=endpoint)
        writer.write_base(part.index, bytes.fromhex(part.chain_digest), part.part)
        request.offset += len(part.part)
        if request.offset >= part.total_bytes:
            return


async def _write_state(
    client: Client,
    endpoint: str,
    writer: BackupWriter,
    cluster_id: str,
    part: admin_pb2.ReadStateResponse,
) -> int:
    """Write the backup header and the snapshot that begins with `part`, and return its log index."""
    index = part.index
    total = part.total_bytes
    head = BackupHeader(
        format=FORMAT,
        cluster_id=cluster_id,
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
        part = await client.admin.read_state(request, endpoint=endpoint)
