"""Adapt the engine to Raft's snapshot interface in `ports`.

An incoming snapshot is made durable before the state changes: first the history gap it will leave,
then the snapshot itself. The state is swapped only after the Raft log has been reset to follow it.
After a crash in between, recovery uses whichever state is on disk.

Only the state is sent, because it is much smaller than the history. `event_repair` fetches the
rest. Open event streams end with `UNAVAILABLE`.
"""

from dataclasses import replace
from typing import TYPE_CHECKING

from raftalloc.errors import DataDirectoryError
from raftalloc.runtime.ports import RaftSnapshot
from raftalloc.service.fsm.recovery import decode_snapshot

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftalloc.core.state.root import State
    from raftalloc.runtime.ports import EventStore
    from raftalloc.service.fsm.engine import Engine


class SnapshotTransfer:
    """Provides and installs snapshots for one engine."""

    def __init__(
        self,
        *,
        engine: Engine,
        store: EventStore,
        cluster_id: str,
        can_send: Callable[[int], bool] = lambda _index: True,
    ) -> None:
        """Wrap an engine and its store. The engine must recover before Raft starts.

        `can_send` gates outgoing snapshots; see `divergence.SnapshotVerifier`.
        """
        self.can_send_snapshot = can_send
        self._engine = engine
        self._store = store
        self._cluster_id = cluster_id
        self._staged: tuple[State, bytes] | None = None

    def installed_snapshot(self) -> RaftSnapshot | None:
        """Return the recovered snapshot's metadata if it came from a peer."""
        return self._engine.installed_snapshot

    def begin(self, first_index: int) -> int:
        """Record where the Raft log starts and return the last applied index."""
        self._engine.set_log_start(first_index)
        return self._engine.index

    async def latest_snapshot(self, min_index: int) -> RaftSnapshot | None:
        """Return the newest durable snapshot at or above an index, taking one if necessary."""
        stored = await self._store.load_snapshot()
        if stored is None or stored[0] < min_index:
            if self._engine.index < min_index:
                return None
            await self._engine.snapshot()
            stored = await self._store.load_snapshot()
        if stored is None or stored[0] < min_index:
            return None
        index, state, manifest = stored
        return RaftSnapshot(index=index, term=0, members=b"", manifest=manifest, state=state)

    async def persist_snapshot(self, snapshot: RaftSnapshot) -> None:
        """Persist a peer's snapshot.

        Raises `DataDirectoryError` if it is unreadable or from another cluster.
        """
        await self._engine.gate.run(self._persist, snapshot)

    async def _persist(self, snapshot: RaftSnapshot) -> None:
        engine = self._engine
        state, manifest = decode_snapshot(
            snapshot.index, snapshot.state, snapshot.manifest, self._cluster_id
        )
        manifest = replace(manifest, term=snapshot.term, members=snapshot.members.hex())
        chain = bytes.fromhex(manifest.chain)
        await engine.wait_stored(engine.index)
        await engine.gaps.add(engine.index, engine.chain, snapshot.index, chain)
        await self._store.save_snapshot(snapshot.index, snapshot.state, manifest.encode())
        if snapshot.index not in await self._store.snapshots():
            raise DataDirectoryError(f"the snapshot at index {snapshot.index} was not stored")
        engine.gaps.mark_snapshot_durable()
        self._staged = state, chain

    def restore_snapshot(self, snapshot: RaftSnapshot) -> Awaitable[None] | None:
        """Switch the engine to the most recently persisted peer snapshot."""
        assert self._staged is not None, "a snapshot must be persisted before it is installed"
        (state, chain), self._staged = self._staged, None
        assert state.index == snapshot.index
        return self._engine.gate.call(self._engine.install_state, state, chain)
