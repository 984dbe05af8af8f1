"""Restore a backup into the data directories of a new, stopped cluster.

The whole backup is verified first: checksums, the hash chain up to the snapshot, and the snapshot's
index. Each directory is built under a temporary name and renamed when complete. Target directories
must be absent or empty.

All directories are created together because the Raft membership records a random incarnation for
each. A directory that could be recreated later would rejoin as a voter without its earlier votes.
"""

from __future__ import annotations

import asyncio
import itertools
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.core.codec import entries
from raftalloc.errors import DataDirectoryError
from raftalloc.raft import membership
from raftalloc.raft.wal.disk import SystemLogDisk
from raftalloc.raft.wal.journal import Journal
from raftalloc.raft.wal.segments import Identity
from raftalloc.security.keyring import NO_ENCRYPTION, Keyring
from raftalloc.server.wiring.bootstrap import initial_members
from raftalloc.service.fsm.indexing import build_index_keys
from raftalloc.service.fsm.recovery import Manifest, hash_state
from raftalloc.storage.backups import BackupHeader, backup_key_id, parse_header, read_backup
from raftalloc.storage.directory import open_directory
from raftalloc.storage.rocks import RocksStore
from raftalloc.storage.rollups import DIRECTORY as ROLLUPS
from raftalloc.storage.rollups import RollupStore
from raftalloc.system import SystemDisk, SystemRng, sync_directory

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.config import Config
    from raftalloc.raft.membership import Configuration
    from raftalloc.storage.directory import DataDirectory

FIRST_TERM: Final = 1
"""Term of the base entry of a restored log. The first election uses a higher term."""


@dataclass(frozen=True, slots=True)
class RestoreResult:
    """Summary of a restore.

    Attributes:
        first_event: The lowest event index, or 0 without events.
        decrypted_directories: The directories that are not encrypted although the backup is.
    """

    index: int
    cluster_id: str
    from_cluster_id: str
    content_digest: str
    blocks: int
    first_event: int
    directories: tuple[str, ...]
    decrypted_directories: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class _VerifiedBackup:
    head: BackupHeader
    state: bytes
    blocks: int
    first_event: int
    keyring: Keyring


def restore(
    path: Path,
    config: Config,
    progress: Callable[[str], None] = lambda _what: None,
    backup_keys: Keyring = NO_ENCRYPTION,
) -> RestoreResult:
    """Create the data directory of every replica, under that replica's active key.

    The backup is opened with `backup_keys` or the key of any replica. Raises ConfigError or
    DataDirectoryError. A failure never leaves a partial directory under its final name.
    """
    rng = SystemRng()
    members = initial_members(config, lambda: rng.token(membership.INCARNATION_BYTES))
    directories = [Path(config.data_directory(member.replica_id)) for member in members]
    for directory in directories:
        _require_empty(directory)
    keyrings = [config.load_keyring(member.replica_id) for member in members]
    progress("checking the backup")
    backup = _verify_backup(path, Keyring(itertools.chain(backup_keys, *keyrings)))
    for member, directory, keyring in zip(members, directories, keyrings, strict=True):
        progress(f"creating {directory}")
        identity = Identity(config.cluster_id, member.replica_id)
        _create_directory(path, backup, directory, identity, members=members, keyring=keyring)
    return RestoreResult(
        index=backup.head.index,
        cluster_id=config.cluster_id,
        from_cluster_id=backup.head.cluster_id,
        content_digest=entries.content_digest(entries.decode_state(backup.state)),
        blocks=backup.blocks,
        first_event=backup.first_event,
        directories=tuple(str(each) for each in directories),
        decrypted_directories=tuple(
            str(each)
            for each, keyring in zip(directories, keyrings, strict=True)
            if backup_key_id(path) and not keyring.is_enabled
        ),
    )


def _require_empty(directory: Path) -> None:
    if directory.exists() and any(directory.iterdir()):
        raise DataDirectoryError(
            f"{directory} is not empty; restore creates a new cluster, "
            "so choose another storage.data_dir"
        )
    staging = _staging_path(directory)
    if staging.exists():
        raise DataDirectoryError(f"{staging} was left by an interrupted restore; remove it")


def _staging_path(directory: Path) -> Path:
    return directory.with_name(directory.name + ".restoring")


def _verify_backup(path: Path, keyring: Keyring) -> _VerifiedBackup:
    """Verify the whole backup, keeping only the snapshot in memory."""
    head: BackupHeader | None = None
    parts: list[bytes] = []
    chain, count, first = b"", 0, 0
    for kind, content in read_backup(path, keyring):
        if kind == "head":
            head = parse_header(content)
        elif kind == "state":
            parts.append(content)
        elif kind == "blocks":
            for index, data in content:
                chain = _verify_chain(path, chain, index, data)
                first, count = first or index, count + 1
    state = b"".join(parts)
    if head is None or len(state) != head.state_bytes:
        raise DataDirectoryError(f"{path}: the snapshot is incomplete; use another backup")
    if count and chain.hex() != head.chain:
        raise DataDirectoryError(
            f"{path}: the events do not match the snapshot; use another backup"
        )
    if entries.decode_state(state).index != head.index:
        raise DataDirectoryError(
            f"{path}: the snapshot index does not match the header; use another backup"
        )
    return _VerifiedBackup(head, state, count, first, keyring)


def _verify_chain(path: Path, chain: bytes, index: int, data: bytes) -> bytes:
    """Check that a block extends the hash chain and return its hash. Any block may be first."""
    try:
        block = entries.decode_block(data)
    except ValueError as error:
        raise DataDirectoryError(f"{path}: invalid events at index {index}: {error}") from error
    expected = entries.next_chain(chain, index, block.entry, block.events) if chain else block.chain
    if block.index != index or block.chain != expected:
        raise DataDirectoryError(f"{path}: the events before index {index} are missing")
    return block.chain


def _create_directory(
    path: Path,
    backup: _VerifiedBackup,
    directory: Path,
    identity: Identity,
    *,
    members: Configuration,
    keyring: Keyring,
) -> None:
    staging = _staging_path(directory)
    cluster_id, replica_id = identity.cluster_id, identity.replica_id
    opened = open_directory(
        SystemDisk(), str(staging), cluster_id=cluster_id, replica_id=replica_id, keyring=keyring
    )
    try:
        asyncio.run(_fill_event_store(path, backup, opened))
        _fill_rollups(path, backup, opened)
        _create_log(opened.raft_path, backup.head.index, identity, members, keyring)
    finally:
        opened.close()
    if directory.exists():
        directory.rmdir()
    staging.rename(directory)
    sync_directory(str(directory.parent))


def _create_log(
    path: str, index: int, identity: Identity, members: Configuration, keyring: Keyring
) -> None:
    """Create a Raft log that starts after the backup's index, with the given members."""
    local_member = membership.find_member(members, identity.replica_id)
    assert local_member is not None
    journal = Journal(SystemLogDisk(), path, identity, token=SystemRng().token, keyring=keyring)
    journal.ensure_incarnation(local_member.incarnation)
    journal.rebase(index + 1, FIRST_TERM, membership.encode(members))
    journal.setCurrentTerm(FIRST_TERM, None)
    journal.close()


async def _fill_event_store(path: Path, backup: _VerifiedBackup, directory: DataDirectory) -> None:
    cluster_id = directory.cluster_id
    store = RocksStore(
        SystemDisk(), directory.events_path, keyring=directory.keyring, cluster_id=cluster_id
    )
    try:
        for kind, content in read_backup(path, backup.keyring):
            if kind == "blocks":
                await store.append_all(
                    [(index, data, _index_keys(data)) for index, data in content]
                )
        manifest = Manifest.create(
            cluster_id=cluster_id,
            index=backup.head.index,
            chain=bytes.fromhex(backup.head.chain),
            state_digest=hash_state(backup.state),
        )
        await store.save_snapshot(backup.head.index, backup.state, manifest.encode())
    finally:
        await store.close()


def _fill_rollups(path: Path, backup: _VerifiedBackup, directory: DataDirectory) -> None:
    """Restore the rollups. Without them, the replica builds what it can from the events."""
    frames = itertools.takewhile(
        lambda frame: frame[0] != "blocks", read_backup(path, backup.keyring)
    )
    parts = (content for kind, content in frames if kind == "rollups")
    if first := next(parts, None):
        with closing(RollupStore(f"{directory.path}/{ROLLUPS}", directory.keyring)) as store:
            copy = store.receive()
            for part in itertools.chain([first], parts):
                copy.write(part)
            store.install(copy)


def _index_keys(data: bytes) -> list[str]:
    return build_index_keys(entries.decode_events(entries.decode_block(data).events))
