"""Copy the current state to a query worker when that costs less than replaying events.

On a busy cluster, a minute of events takes a worker seconds to replay, while the state itself loads in a
fraction of a second. Replay is still preferred for a few events, because a copy costs the replica work.
"""

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.errors import ReplicaFailed

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.service.fsm.engine import AppliedEntry, Engine
    from raftalloc.service.fsm.snapshotter import SerializedState

PART_BYTES: Final = 1 << 20
ALLOCATIONS_PER_EVENT: Final = 20
"""Copying this many allocations costs about as much as replaying one event, or copying one node."""


class LiveCopy(NamedTuple):
    """The serialized state after an entry, with the hash chain and the event count at that entry."""

    serialized: SerializedState
    chain: bytes
    events: int

    def parts(self) -> Iterator[memoryview]:
        state = memoryview(self.serialized.state)
        return (state[start : start + PART_BYTES] for start in range(0, len(state), PART_BYTES))


class LiveCopier:
    """Counts the applied events, and serializes the state on request.

    Attributes:
        events: The number of events applied since this object was created.
    """

    def __init__(self, engine: Engine) -> None:
        self.events = 0
        self._engine = engine
        self._pending: set[asyncio.Future[SerializedState]] = set()
        engine.observe("analytics", self._count)

    async def copy_if_cheaper(self, replayed_events: int | None) -> LiveCopy | None:
        """Return a copy, unless a worker whose state is from that event count should replay."""
        return await self._engine.gate.run(self._copy_if_cheaper, replayed_events)

    def close(self) -> None:
        """Fail the copies in progress, which a stopped engine would never finish."""
        for done in self._pending:
            if not done.done():
                done.set_exception(ReplicaFailed("this replica is stopping"))

    async def _copy_if_cheaper(self, replayed_events: int | None) -> LiveCopy | None:
        engine = self._engine
        cost = engine.state.live_count() // ALLOCATIONS_PER_EVENT + engine.state.node_count()
        if replayed_events is not None and self.events - replayed_events <= cost:
            return None
        chain = engine.chain
        events = self.events
        done: asyncio.Future[SerializedState] = asyncio.get_running_loop().create_future()
        engine.serialize_state(lambda result: None if done.done() else done.set_result(result))
        self._pending.add(done)
        try:
            return LiveCopy(await done, chain, events)
        finally:
            self._pending.remove(done)

    def _count(self, applied: AppliedEntry) -> None:
        self.events += len(applied.events)
