"""Back up the data directory of a stopped replica, without a cluster.

The directory is only read. Recovery writes to its stores, so it runs on a temporary copy.

Every entry in the Raft log is applied, even past the recorded commit index. That index is written
lazily, so a later entry may have been acknowledged. One that was not is a call whose outcome the
client never learned. An entry that cannot be applied is skipped, and starts recovery mode.
"""

import asyncio
import shutil
import tempfile
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.config.options import Raft
from raftalloc.core.codec import entries
from raftalloc.errors import DataDirectoryError, ReplicaFailed
from raftalloc.raft import offline
from raftalloc.raft.wal.segments import Identity
from raftalloc.runtime.system import SystemClock, SystemDisk
from raftalloc.server.wiring.context import system_ports
from raftalloc.server.wiring.rekey import rekey
from raftalloc.server.wiring.replica import installed_version
from raftalloc.service.fsm.engine import Engine
from raftalloc.service.fsm.event_log import INDEX_MAX
from raftalloc.service.fsm.failures import EntryFailed
from raftalloc.service.fsm.recovery import Manifest
from raftalloc.service.peers.skipped_entries import is_pause
from raftalloc.service.reads.history_extent import find_oldest_state
from raftalloc.storage import rollups
from raftalloc.storage.backups import FORMAT, BackupHeader, BackupWriter
from raftalloc.storage.directory import (
    DIVERGED,
    IDENTITY,
    JOURNAL,
    SUBDIRECTORIES,
    DirectoryIdentity,
    open_directory,
    read_identity,
    select_key,
)
from raftalloc.storage.rocks import RocksStore
from raftalloc.storage.salvage import PAGE_BLOCKS, describe_salvage, find_intact_start

if TYPE_CHECKING:
    from collections.abc import Callable, Container

    from raftalloc.security.keyring import Keyring
    from raftalloc.storage.directory import DataDirectory

_STATE_PART_BYTES: Final = 4 << 20


@dataclass(frozen=True, slots=True)
class BackupResult:
    """Summary of a backup. `warnings` describe the parts of the source that were unusable."""

    cluster_id: str
    index: int
    blocks: int
    warnings: tuple[str, ...]


def identify(source: Path) -> DirectoryIdentity:
    """Return the identity of a data directory. Raises DataDirectoryError for any other path."""
    identity = read_identity(SystemDisk(), str(source)) if source.is_dir() else None
    if identity is None:
        replicas = sorted(str(each.parent) for each in source.glob(f"*/{IDENTITY}"))
        raise DataDirectoryError(
            f"{source} is not a replica's data directory, because it has no {IDENTITY}"
            + (f"; use one of {', '.join(replicas)}" if replicas else "")
        )
    return identity


def require_outside(source: Path, target: Path) -> None:
    """Raise DataDirectoryError if writing `target` would change the directory `source`."""
    if target.resolve().is_relative_to(source.resolve()):
        raise DataDirectoryError(
            f"{target} is inside the source, {source}; move the source, or write somewhere else"
        )


def back_up_directory(
    source: Path,
    file: Path,
    keys: Keyring,
    file_keys: Keyring,
    on_start: Callable[[], None] = lambda: None,
) -> BackupResult:
    """Write a backup of `source`, which `keys` open, under `file_keys`.

    Needs room beside `file` for a copy of the directory. `on_start` is called once the source is
    known to be stopped, before anything is written. Raises DataDirectoryError.
    """
    identity = identify(source)
    select_key(str(source), identity, keys)
    require_outside(source, file)
    if (source / DIVERGED).exists():
        raise DataDirectoryError(
            f"{source}: this replica diverged from its peers; use another replica or a backup"
        )
    with offline.hold_unused(str(source)):
        on_start()
    with (
        BackupWriter(file, file_keys) as writer,
        tempfile.TemporaryDirectory(prefix=".raftalloc-copy-", dir=file.parent) as copy,
    ):
        _copy_directory(source, Path(copy))
        try:
            return _write_past_failures(copy, identity, keys, writer)
        except (DataDirectoryError, ReplicaFailed) as error:
            # The remedies of a replica's errors assume that it has healthy peers.
            problem = str(error).replace(copy, str(source)).partition("; ")[0]
            raise DataDirectoryError(
                f"{problem}; {source} was not changed; use another replica or a backup, or try a "
                "copy of this directory without the damaged part (raft/ or events/)"
            ) from error


def _copy_directory(source: Path, copy: Path) -> None:
    with offline.hold_unused(str(source)):
        shutil.copyfile(source / IDENTITY, copy / IDENTITY)
        (copy / JOURNAL).mkdir()
        for name in (*SUBDIRECTORIES, rollups.DIRECTORY):
            if (source / name).exists():
                _copy_tree(source / name, copy / name)


def _copy_tree(source: Path, copy: Path) -> None:
    """Copy without the permissions, so that the copy of a read-only directory is writable."""
    copy.mkdir(exist_ok=True)
    for each in source.iterdir():
        if not each.is_dir():
            shutil.copyfile(each, copy / each.name)
        # Recovery does not read a snapshot's checkpoint, whose links would become copies.
        elif not each.match("snapshots/*/db"):
            _copy_tree(each, copy / each.name)


def _write_past_failures(
    path: str, identity: DirectoryIdentity, keys: Keyring, writer: BackupWriter
) -> BackupResult:
    """Recover again after each entry that fails, because it leaves the state half updated."""
    failures: dict[int, str] = {}
    while True:
        try:
            return asyncio.run(_write_backup(path, identity, keys, writer, failures))
        except EntryFailed as error:
            if error.index in failures:
                raise
            failures[error.index] = f"{error.problem}; the entry was skipped"


async def _write_backup(
    path: str,
    identity: DirectoryIdentity,
    keys: Keyring,
    writer: BackupWriter,
    failures: dict[int, str],
) -> BackupResult:
    ports = system_ports()
    cluster_id = identity.cluster_id
    keyring = keys.select(identity.key_id)
    async with AsyncExitStack() as stack:
        directory = open_directory(
            ports.disk, path, cluster_id=cluster_id, replica_id=identity.replica_id, keyring=keyring
        )
        stack.callback(directory.close)
        await rekey(directory, ports, Raft().segment_bytes)  # Settles an interrupted rewrite.
        store = RocksStore(
            ports.disk,
            directory.events_path,
            keyring=keyring,
            cluster_id=cluster_id,
            compacts=False,
        )
        stack.push_async_callback(store.close)
        engine = Engine(
            store=store,
            clock=ports.clock,
            replica_id="",
            cluster_id=cluster_id,
            snapshot_entries=INDEX_MAX,
            on_fatal=lambda _error: None,  # The next wait raises it.
        )
        stack.push_async_callback(engine.close)
        await engine.recover()
        warnings = [*failures.values(), *await _apply_log(engine, directory, failures)]
        _write_state(writer, engine, cluster_id)
        warnings += _write_rollups(writer, path, keys)
        blocks = 0
        position = await find_intact_start(engine.history.read, engine.index)
        warnings += describe_salvage(position)
        await _write_base(writer, engine, store, position)
        while position <= engine.index and (
            page := await engine.history.read(position, PAGE_BLOCKS)
        ):
            page_blocks = [(index, data) for index, data in page if index <= engine.index]
            writer.write_blocks(page_blocks)
            blocks = blocks + len(page_blocks)
            position = page[-1][0] + 1
        return BackupResult(cluster_id, engine.index, blocks, tuple(warnings))


async def _apply_log(engine: Engine, directory: DataDirectory, failed: Container[int]) -> list[str]:
    """Apply the entries that the event store lacks, and return any warning."""
    identity = Identity(directory.cluster_id, directory.replica_id)
    log = offline.read_proposals(directory.raft_path, identity, directory.keyring)
    if log is None:
        return [f"there is no Raft log, so any entries after index {engine.index} are missing"]
    if log.first_index > engine.index + 1:
        raise DataDirectoryError(
            f"the events end at index {engine.index}, but the Raft log starts at {log.first_index}"
        )
    engine.set_log_start(log.first_index)
    for index, data, skip_reason in log.proposals:
        if skip_reason or index in failed:
            engine.skip(index, data, pause=index in failed or is_pause(skip_reason))
        else:
            engine.apply(index, data)
        await engine.wait_for_capacity()
    await engine.wait_stored(engine.index)
    return []


def _write_state(writer: BackupWriter, engine: Engine, cluster_id: str) -> None:
    state = entries.encode_state(engine.state)
    head = BackupHeader(
        format=FORMAT,
        cluster_id=cluster_id,
        index=engine.index,
        chain=engine.chain.hex(),
        state_bytes=len(state),
        made_ms=SystemClock().wall_ms(),
        version=installed_version(),
    )
    writer.write_header(head)
    for start in range(0, len(state), _STATE_PART_BYTES):
        writer.write_state(state[start : start + _STATE_PART_BYTES])


async def _write_base(
    writer: BackupWriter, engine: Engine, store: RocksStore, first_index: int
) -> None:
    """Write the oldest state from which the blocks from `first_index` on can be replayed."""
    if first_index:
        later = [index for index in await engine.history.snapshots() if index + 1 >= first_index]
        oldest = min(later, default=None)
    else:
        oldest = await find_oldest_state(engine.history)
    snapshot = store.load_snapshot_at(oldest) if oldest else None
    if snapshot is None:
        return
    index, state, manifest = snapshot
    chain = bytes.fromhex(Manifest.decode(manifest).chain)
    for start in range(0, len(state), _STATE_PART_BYTES):
        writer.write_base(index, chain, state[start : start + _STATE_PART_BYTES])


def _write_rollups(writer: BackupWriter, path: str, keys: Keyring) -> list[str]:
    """Damaged rollups must not prevent a backup, so read them through before writing any part."""
    try:
        for _ in rollups.export_rollups(path, keys):
            continue
    except DataDirectoryError as error:
        return [f"the usage rollups are left out, and will be rebuilt from the events: {error}"]
    for part in rollups.export_rollups(path, keys):
        writer.write_rollups(part)
    return []
