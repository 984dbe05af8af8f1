"""Load a restored data directory as a replica would, without a network."""

from contextlib import closing
from typing import TYPE_CHECKING

from raftalloc.analytics.rollups.fold import Fold
from raftalloc.analytics.rollups.writer import Limits
from raftalloc.core import invariants
from raftalloc.core.codec import entries
from raftalloc.errors import DataDirectoryError
from raftalloc.raft.wal.disk import SystemLogDisk
from raftalloc.raft.wal.journal import check_log
from raftalloc.runtime.system import SystemDisk
from raftalloc.service.fsm.event_log import Gaps
from raftalloc.service.fsm.recovery import recover
from raftalloc.storage import rollups
from raftalloc.storage.directory import open_directory
from raftalloc.storage.rocks import RocksStore

if TYPE_CHECKING:
    from raftalloc.raft.wal.segments import Identity
    from raftalloc.security.keyring import Keyring


async def check_restored(path: str, identity: Identity, keyring: Keyring, expected: bytes) -> str:
    """Return the reason that a directory does not yield the encoded state `expected`, or ""."""
    disk = SystemDisk()
    cluster_id = identity.cluster_id
    directory = open_directory(
        disk, path, cluster_id=cluster_id, replica_id=identity.replica_id, keyring=keyring
    )
    with closing(directory), closing(SystemLogDisk()) as log_disk:
        check_log(log_disk, directory.raft_path, identity, keyring)
        store = RocksStore(disk, directory.events_path, keyring=keyring, cluster_id=cluster_id)
        try:
            state = (await recover(store, Gaps(store), cluster_id)).state
        finally:
            await store.close()
    if entries.encode_state(state) != expected:
        return "the state changes when it is loaded"
    try:
        with closing(rollups.RollupStore(f"{path}/{rollups.DIRECTORY}", keyring)) as chunks:
            Fold(chunks, Limits(), chunks.checkpoint())
        for _ in rollups.export_rollups(path, keyring):
            continue
    except DataDirectoryError:
        return "its usage rollups are damaged"
    return next(iter(invariants.check(state)), "")
