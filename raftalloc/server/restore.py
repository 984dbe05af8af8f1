"""Restore a backup into the data directories of a new, stopped cluster.

The whole backup is verified first: checksums, the hash chain up to the snapshot, and the snapshot's
index. Each directory is built under a temporary name and renamed when complete. Target directories
must be absent or empty.

All directories are created together because the Raft membership records a random incarnation for
each. A directory that could be recreated later would rejoin as a voter without its earlier votes.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.core.codec import entries
from raftalloc.errors import DataDirectoryError
from raftalloc.raft import membership
from raftalloc.raft.wal.disk import SystemLogDisk
from raftalloc.raft.wal.journal import Journal
from raftalloc.raft.wal.segments import Identity
from raftalloc.server.wiring.bootstrap import first_seats
from raftalloc.service.fsm.indexing import keys_of
from raftalloc.service.fsm.recovery import Manifest, digest_of
from raftalloc.storage.backups import Head, head_of, read_backup
from raftalloc.storage.directory import open_directory
from raftalloc.storage.rocks import RocksStore
from raftalloc.system import SystemDisk, SystemRng, sync_directory

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.config import Config
    from raftalloc.raft.membership import Seats

FIRST_TERM: Final = 1
"""Term of the base entry of a restored log. The first election uses a higher term."""


@dataclass(frozen=True, slots=True)
class Restored:
    """Summary of a restore. `first_event` is the lowest event index, or 0 without events."""

    index: int
    cluster_id: str
    from_cluster_id: str
    content_digest: str
    blocks: int
    first_event: int
    directories: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class _Checked:
    head: Head
    state: bytes
    blocks: int
    first_event: int


def restore(
    path: Path,
    config: Config,
    progress: Callable[[str], None] = lambda _what: None,
) -> Restored:
    """Create the data directory of every replica.

    Raises DataDirectoryError. A failure never leaves a partial directory under its final name.
    """
    rng = SystemRng()
    seats = first_seats(config, lambda: rng.token(membership.INCARNATION_BYTES))
    directories = [Path(config.data_directory(seat.replica_id)) for seat in seats]
    for directory in directories:
        _refuse_used(directory)
    progress("checking the backup")
    checked = _check(path)
    for seat, directory in zip(seats, directories, strict=True):
        progress(f"creating {directory}")
        _make(path, checked, directory, Identity(config.cluster_id, seat.replica_id), seats)
    return Restored(
        index=checked.head.index,
        cluster_id=config.cluster_id,
        from_cluster_id=checked.head.cluster_id,
        content_digest=entries.content_digest(entries.decode_state(checked.state)),
        blocks=checked.blocks,
        first_event=checked.first_event,
        directories=tuple(str(each) for each in directories),
    )


def _refuse_used(directory: Path) -> None:
    if directory.exists() and any(directory.iterdir()):
        raise DataDirectoryError(
            f"{directory} is not empty; restore creates a new cluster, "
            "so choose another storage.data_dir"
        )
    beside = _beside(directory)
    if beside.exists():
        raise DataDirectoryError(f"{beside} was left by an interrupted restore; remove it")


def _beside(directory: Path) -> Path:
    return directory.with_name(directory.name + ".restoring")


def _check(path: Path) -> _Checked:
    """Verify the whole backup, keeping only the snapshot in memory."""
    head: Head | None = None
    parts: list[bytes] = []
    chain, count, first = b"", 0, 0
    for kind, content in read_backup(path):
        if kind == "head":
            head = head_of(content)
        elif kind == "state":
            parts.append(content)
        elif kind == "blocks":
            for index, data in content:
                chain = _follow(path, chain, index, data)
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
    return _Checked(head, state, count, first)


def _follow(path: Path, chain: bytes, index: int, data: bytes) -> bytes:
    """Check that a block extends the hash chain and return its hash. Any block may be first."""
    try:
        block = entries.decode_block(data)
    except ValueError as error:
        raise DataDirectoryError(f"{path}: invalid events at index {index}: {error}") from error
    expected = entries.next_chain(chain, index, block.entry, block.events) if chain else block.chain
    if block.index != index or block.chain != expected:
        raise DataDirectoryError(f"{path}: the events before index {index} are missing")
    return block.chain


def _make(path: Path, checked: _Checked, directory: Path, identity: Identity, seats: Seats) -> None:
    beside = _beside(directory)
    cluster_id, replica_id = identity.cluster_id, identity.replica_id
    opened = open_directory(SystemDisk(), str(beside), cluster_id=cluster_id, replica_id=replica_id)
    try:
        asyncio.run(_fill(path, checked, opened.events_path, cluster_id))
        _begin_log(opened.raft_path, checked.head.index, identity, seats)
    finally:
        opened.close()
    if directory.exists():
        directory.rmdir()
    beside.rename(directory)
    sync_directory(str(directory.parent))


def _begin_log(path: str, index: int, identity: Identity, seats: Seats) -> None:
    """Create a Raft log that starts after the backup's index, with the given members."""
    own = membership.seat_of(seats, identity.replica_id)
    assert own is not None
    journal = Journal(SystemLogDisk(), path, identity, token=SystemRng().token)
    journal.identify(own.incarnation)
    journal.rebase(index + 1, FIRST_TERM, membership.encode(seats))
    journal.setCurrentTerm(FIRST_TERM, None)
    journal.close()


async def _fill(path: Path, checked: _Checked, events_path: str, cluster_id: str) -> None:
    store = RocksStore(SystemDisk(), events_path)
    try:
        for kind, content in read_backup(path):
            if kind == "blocks":
                await store.append_all([(index, data, _keys(data)) for index, data in content])
        manifest = Manifest.of(
            cluster_id=cluster_id,
            index=checked.head.index,
            chain=bytes.fromhex(checked.head.chain),
            state_digest=digest_of(checked.state),
        )
        await store.save_snapshot(checked.head.index, checked.state, manifest.encode())
    finally:
        await store.close()


def _keys(data: bytes) -> list[str]:
    return keys_of(entries.decode_events(entries.decode_block(data).events))
