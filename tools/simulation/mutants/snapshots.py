"""Patches for the snapshot mutants in registry.py."""

from typing import TYPE_CHECKING, Any

from raftalloc.raft.protocol.snapshot_send import SnapshotSender
from raftalloc.service.fsm.engine import Engine
from raftalloc.service.fsm.recovery import decode_snapshot

if TYPE_CHECKING:
    from raftalloc.runtime.ports import RaftSnapshot

_QUEUE = Engine._queue_snapshot
_COMPACT = SnapshotSender.compact


def clear_always(self: Any, index: int, term: int, members: bytes) -> None:
    """Drop the entries after a snapshot even if they match it."""
    if index <= self.last_index:
        self._truncate(max(self.first_index, index) - 1)
    self.rebase(index + 1, term, members)


def compact_unsynced(self: Any) -> Any:
    """Compact the log when a snapshot is queued, before it is durable."""
    written = _QUEUE(self)
    self.on_durable(self.index)
    return written


async def keep_in_memory(self: Any, snapshot: RaftSnapshot) -> None:
    """Stage the leader's snapshot without writing it."""
    state, manifest = decode_snapshot(
        snapshot.index, snapshot.state, snapshot.manifest, self._cluster_id
    )
    await self._engine.wait_stored(self._engine.index)
    self._staged = state, bytes.fromhex(manifest.chain)


def restart_transfers(self: Any, index: int) -> None:
    """Abort all snapshot transfers on compaction."""
    self.transfers.clear()
    _COMPACT(self, index)


def send_nothing(self: Any, node: Any) -> None:
    """Send no snapshot to a lagging follower."""
