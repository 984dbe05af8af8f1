"""Adapt the engine to Raft's snapshot interface in `ports`.

An incoming snapshot is made durable before the state changes: first the history gap it will leave,
then the snapshot itself. The state is swapped only after the Raft log has been reset to follow it.
After a crash in between, recovery uses whichever state is on disk.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from raftalloc.errors import DataDirectoryError
from raftalloc.ports import Image
from raftalloc.service.fsm.recovery import state_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.core.state.root import State
    from raftalloc.ports import EventStore
    from raftalloc.service.fsm.engine import Engine


class Images:
    """Provides and installs snapshots for one engine."""

    def __init__(
        self,
        *,
        engine: Engine,
        store: EventStore,
        cluster_id: str,
        vouches: Callable[[int], bool] = lambda _index: True,
    ) -> None:
        """Wrap an engine and its store. The engine must recover before Raft starts.

        `can_send` gates outgoing snapshots; see `divergence.SnapshotVerifier`.
        """
        self.vouches = vouches
        self._engine = engine
        self._store = store
        self._cluster_id = cluster_id
        self._kept: tuple[State, bytes] | None = None

    def installed(self) -> Image | None:
        """Return the recovered snapshot's metadata if it came from a peer."""
        return self._engine.installed

    def begin(self, first_index: int) -> int:
        """Record where the Raft log starts and return the last applied index."""
        self._engine.begin(first_index)
        return self._engine.index

    async def image(self, at_least: int) -> Image | None:
        """Return the newest durable snapshot at or above an index, taking one if necessary."""
        found = await self._store.load_snapshot()
        if found is None or found[0] < at_least:
            if self._engine.index < at_least:
                return None
            await self._engine.snapshot()
            found = await self._store.load_snapshot()
        if found is None or found[0] < at_least:
            return None
        index, state, manifest = found
        return Image(index=index, term=0, members=b"", manifest=manifest, state=state)

    async def keep(self, image: Image) -> None:
        """Persist a peer's snapshot.

        Raises `DataDirectoryError` if it is unreadable or from another cluster.
        """
        engine = self._engine
        state, manifest = state_of(image.index, image.state, image.manifest, self._cluster_id)
        manifest = replace(manifest, term=image.term, members=image.members.hex())
        chain = bytes.fromhex(manifest.chain)
        await engine.stored(engine.index)
        await engine.gaps.add(engine.index, engine.chain, image.index, chain)
        await self._store.save_snapshot(image.index, image.state, manifest.encode())
        if image.index not in await self._store.snapshots():
            raise DataDirectoryError(f"the snapshot at index {image.index} was not stored")
        engine.gaps.kept()
        self._kept = state, chain

    def adopt(self, image: Image) -> None:
        """Switch the engine to the most recently persisted peer snapshot."""
        assert self._kept is not None, "a snapshot must be persisted before it is installed"
        (state, chain), self._kept = self._kept, None
        assert state.index == image.index
        self._engine.adopt(state, chain)
