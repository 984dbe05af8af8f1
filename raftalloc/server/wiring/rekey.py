"""Rewrite a data directory under the active key, before the replica opens it.

This turns encryption on and rotates keys. The Raft log and the event store are copied, because
rewriting them in place would leave the old bytes in segments and in RocksDB's files.

1. Copy each of `raft/` and `events/` into its own subdirectory `rekey-<key id>/`.
2. Commit, by writing the key id to `identity.json`.
3. Delete the old files, rename the copy to `rekey-<key id>.ready/`, and move its files up.

After a crash, the next start discards an uncommitted copy and finishes installing a committed one.
"""

from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.errors import DataDirectoryError
from raftalloc.raft.protocol.snapshot_spool import SPOOL_FILE
from raftalloc.raft.wal.journal import LOCK
from raftalloc.raft.wal.recovery import read_log
from raftalloc.raft.wal.rewrite import write_log
from raftalloc.raft.wal.segments import SUFFIX, TEMP_SUFFIX, Identity
from raftalloc.storage.directory import REKEY_PREFIX, commit_active_key
from raftalloc.storage.process import open_when_unlocked
from raftalloc.storage.rocks import STORE_FILES, RocksStore
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from raftalloc.security.keyring import Keyring
    from raftalloc.server.wiring.context import Ports
    from raftalloc.storage.directory import DataDirectory

log = get_logger(__name__)

_READY: Final = ".ready"
_PROGRESS_SECONDS: Final = 10.0


async def rekey(directory: DataDirectory, ports: Ports, segment_bytes: int) -> None:
    """Bring a locked directory under its keyring's active key. Raises `DataDirectoryError`."""
    rewrite = _Rewrite(directory, ports, segment_bytes)
    old_id = directory.found_key_id
    new_id = directory.keyring.active_id
    try:
        rewrite.settle(old_id)
        if old_id == new_id:
            return
        log.warning("rewriting the data directory", old_key=old_id or "none", new_key=new_id)
        unlock = ports.log_disk.lock(f"{directory.raft_path}/{LOCK}")
        try:
            await rewrite.copy(directory.keyring.select(old_id))
            commit_active_key(ports.disk, directory)
            rewrite.settle(new_id)
        finally:
            unlock()
    except OSError as error:
        raise DataDirectoryError(
            f"{directory.path}: cannot be rewritten under key {new_id} ({error}); no data was "
            "lost; make room for a copy of the directory, check the disk, and start again"
        ) from error
    log.info("the data directory is encrypted", key=new_id)


@dataclass(frozen=True, slots=True)
class _Rewrite:
    directory: DataDirectory
    ports: Ports
    segment_bytes: int

    async def copy(self, old: Keyring) -> None:
        """Make a durable copy under the active key, or leave none."""
        name = REKEY_PREFIX + self.directory.keyring.active_id
        try:
            self._copy_log(old, f"{self.directory.raft_path}/{name}")
            await self._copy_events(old, f"{self.directory.events_path}/{name}")
        except Exception:
            self.settle(old.active_id)
            raise

    def settle(self, key_id: str) -> None:
        """Install the copies under the committed key, and discard any others."""
        disk = self.ports.disk
        committed = REKEY_PREFIX + key_id
        for parent in (self.directory.raft_path, self.directory.events_path):
            for name in disk.list(parent):
                if name in (committed, committed + _READY):
                    self._install(parent, name)
                elif name.startswith(REKEY_PREFIX):
                    disk.remove_tree(f"{parent}/{name}")

    def _copy_log(self, old: Keyring, target: str) -> None:
        disk = self.ports.log_disk
        directory = self.directory
        identity = Identity(directory.cluster_id, directory.replica_id)
        recovered = read_log(disk, directory.raft_path, identity, keyring=old)
        disk.make_directory(target)
        if recovered is not None and recovered.last_batch:
            write_log(
                disk,
                target,
                identity,
                recovered.contents,
                keyring=directory.keyring,
                token=self.ports.rng.token,
                segment_bytes=self.segment_bytes,
            )
        disk.sync_directory(directory.raft_path)

    async def _copy_events(self, old: Keyring, target: str) -> None:
        disk = self.ports.disk
        clock = self.ports.clock
        directory = self.directory

        def open_store(path: str, keyring: Keyring) -> RocksStore:
            return RocksStore(disk, path, keyring=keyring, cluster_id=directory.cluster_id)

        async with AsyncExitStack() as stores:
            source = await open_when_unlocked(lambda: open_store(directory.events_path, old))
            stores.push_async_callback(source.close)
            copy = open_store(target, directory.keyring)
            stores.push_async_callback(copy.close)
            _, last_index = await source.bounds()
            reported_at = clock.monotonic()
            async for index in source.copy_to(copy):
                await clock.sleep(0)
                if clock.monotonic() - reported_at >= _PROGRESS_SECONDS:
                    reported_at = clock.monotonic()
                    log.info("rewriting events", index=index, last_index=last_index)
        for path in (*(f"{target}/{name}" for name in disk.list(target)), target):
            self.ports.log_disk.sync_directory(path)
        self.ports.log_disk.sync_directory(directory.events_path)

    def _install(self, parent: str, name: str) -> None:
        disk = self.ports.disk
        names = self.ports.log_disk
        ready = f"{parent}/{name.removesuffix(_READY)}{_READY}"
        if not name.endswith(_READY):
            for old in filter(_is_rewritten, disk.list(parent)):
                disk.remove_tree(f"{parent}/{old}")
            names.sync_directory(parent)
            names.rename(f"{parent}/{name}", ready)
            names.sync_directory(parent)
        for new in disk.list(ready):
            names.rename(f"{ready}/{new}", f"{parent}/{new}")
        names.sync_directory(parent)
        disk.remove_tree(ready)
        names.sync_directory(parent)


def _is_rewritten(name: str) -> bool:
    return name in (*STORE_FILES, SPOOL_FILE) or name.removesuffix(TEMP_SUFFIX).endswith(SUFFIX)
